"""Two of three servers go on. tests/models/test_tie_break_model.py shows that they do so safely."""

import pytest
from attrs import evolve
from msgspec.structs import replace

from dida.protocols.replication.quorums import Voters
from dida.protocols.replication.views import Flush, Join, Level, Load
from dida.protocols.wire.messages import Error, Ok, Write
from dida.protocols.wire.servers import ServerList
from dida.storage.replication.base.outputs import Answer
from tests.models.support import Model
from tests.storage.replication.state.support import Disks
from tools.sweeps.simulator.scenario import Simulation, plan_of
from tools.sweeps.simulator.verdict import answers

pytestmark = pytest.mark.slow


def status(cluster, number):
    node = cluster.all[number]
    return node.replica.status(cluster.time(node))


def reply_of(cluster, number, message):
    node = cluster.all[number]
    outputs = node.replica.on_peer("token", message, cluster.time(node))
    outputs += node.replica.on_synced(node.replica.context.disk.last, cluster.time(node))
    return next(each.reply for each in outputs if isinstance(each, Answer) and each.token == "token")


@pytest.mark.parametrize(
    ("members", "servers", "votes", "is_enough"),
    [
        ("ab", "abc", "ac", True),
        ("ab", "abc", "a", False),
        ("ab", "abc", "ax", False),
        ("ab", "", "ac", False),
        ("ab", "abcd", "ac", False),
        ("ab", "abcde", "ac", False),
        ("ab", "abcde", "ade", True),
        ("ab", "abcde", "cde", False),
        ("abc", "abcde", "ade", False),
        ("abcd", "abcde", "abe", True),
    ],
)
def test_half_of_a_view_needs_a_majority_of_the_servers(members, servers, votes, is_enough):
    assert Voters(tuple(members), tuple(servers)).has_quorum(set(votes)) is is_enough


@pytest.mark.parametrize("change", [{"joining": ("s3",)}, {"leaving": "s3"}])
def test_no_tie_is_broken_during_a_resize(change):
    view = Model().all["1"].replica.context.view
    names = ("s1", "s2", "s3")
    assert len(replace(view, servers=ServerList(names, names)).tie_breakers) == 3
    assert replace(view, servers=ServerList(names, names, **change)).tie_breakers == ()


def test_the_cluster_goes_on_when_a_member_loses_its_volume_while_the_third_server_is_off():
    cluster = Model()
    assert cluster.play(["empty 2", "123"]) is None
    assert status(cluster, "2")["alive"] == ["s1", "s2", "s3"]
    cluster.has_lost_data = False
    assert cluster.play(["13", "23"]) is None, "the new volume is a witness once it has been a member"


def test_the_start_deadline_applies_only_after_a_stop_of_all():
    seconds = []
    for restart in ("restart 3", "restart 13"):
        cluster = Model(start_deadline=5.0)
        began = cluster.now
        assert cluster.play([restart, "13"]) is None
        seconds.append(cluster.now - began)
    assert seconds[0] < 2.5 < 5.0 < seconds[1]


def test_a_node_says_whom_it_waits_for_and_what_to_do():
    cluster = Model()
    cluster.play(["wait"])
    alone = status(cluster, "1")
    assert (alone["ready"], alone["waits_for"], alone["view"]) == (False, ["s2"], 2), "it has no reason to step down"
    assert "waits for s2" in alone["notes"][-1]
    assert "dida recover" in alone["notes"][-1]
    cluster.play(["empty 3", "13"])
    assert [status(cluster, number)["waits_for"] for number in "13"] == [["s2"], ["s2"]]
    assert "dida recover" in status(cluster, "1")["notes"][-1]
    cluster.play(["123"])
    assert [status(cluster, number)["waits_for"] for number in "123"] == [[], [], []]


@pytest.fixture
def witnessing():
    """Server 3 has a snapshot of server 1, and has promised to follow it."""
    cluster = Model()
    cluster.play(["wait", "13@flush.reply"])
    assert cluster.all["3"].replica.joining.is_witness
    return cluster


def test_a_witness_follows_only_the_giver_of_its_snapshot(witnessing):
    other, witness = witnessing.all["2"].replica.context, witnessing.all["3"].replica.context
    flush = Flush(**other.stamp(), number=99, members=(other.me, witness.me))
    assert reply_of(witnessing, "3", flush).words == ("not loaded",)


def test_a_witness_is_not_levelled_once_another_snapshot_has_replaced_its_state(witnessing):
    giver, other = (witnessing.all[number].replica.context for number in "12")
    level = Level(**giver.stamp(), number=witnessing.all["3"].replica.membership.promise.ballot[0])
    assert isinstance(reply_of(witnessing, "3", level), Ok)
    assert isinstance(reply_of(witnessing, "3", Load(**other.stamp(), copy=1, part=0, last=True, state={})), Ok)
    assert reply_of(witnessing, "3", level).words == ("not loaded",)


def test_a_witness_serves_one_half_at_a_time(witnessing):
    load = Load(**witnessing.all["2"].replica.context.stamp(), copy=1, part=0, last=False, state={}, for_witness=True)
    assert isinstance(reply_of(witnessing, "3", load), Error)
    witnessing.play(["wait"])
    assert isinstance(reply_of(witnessing, "3", load), Ok)


def test_a_snapshot_is_refused_by_a_node_that_has_entered_a_view_since_it_asked():
    cluster = Model()
    before = cluster.all["3"].replica.context.view.rank
    cluster.play(["13", "restart 3"])
    load = Load(**cluster.all["2"].replica.context.stamp(), copy=1, part=0, last=True, state={}, last_view=before)
    assert isinstance(reply_of(cluster, "3", load), Error)
    assert cluster.all["3"].replica.joining.recovered_in_use is not None


def test_a_snapshot_of_changed_keys_leaves_the_recovered_state_whole():
    cluster = Model()
    cluster.play(["wait", "13@flush.send", "wait"])
    witness = cluster.all["3"].replica
    assert not witness.joining.is_witness
    assert witness.state.store.newest("k").value == "0"


def test_both_halves_ask_the_same_witness():
    cluster = Model()
    cluster.connect("13|23")
    assert cluster.run(cluster.now + 6.0, lambda: answers(cluster, cluster.all["3"]))
    cluster.run(cluster.now + 3.0)
    assert (len(cluster.serving()), cluster.broken) == (1, [])


def test_a_view_whose_disks_are_slow_is_not_given_up():
    """Each sync takes three ping timeouts, and a joiner keeps asking."""
    group = Disks(majority=True)
    one, two, three = group.nodes
    for node in group.nodes:
        node.slowness = 1.5
    group.run(1.0)
    group.crash(three)
    group.run(0.2)
    group.start(three)
    assert group.serve(one, two, three, within=60.0)
    assert [node.incarnation for node in (one, two)] == ["1:1", "2:1"]


def test_a_node_with_only_a_snapshot_has_no_say_after_a_restart_of_the_members():
    """It has nothing prepared, so its say would undo the commits that the absent member had not announced yet."""
    group = Disks(5, majority=True, start_deadline=0.5)
    joiner, *members, gone = group.nodes
    group.crash(gone, joiner)
    assert group.serve(*members)
    group.cluster.ask(members[0].url, Write("k", "v"), "write")
    group.run(0.5)
    group.kill_at("flush.send", *members)
    group.start(joiner)
    assert group.cluster.run(group.cluster.now + 2.0, lambda: members[0].replica is None)
    assert joiner.replica.joining.has_unloaded_state
    group.start(*members[1:])
    assert group.serve(joiner, *members[1:], within=5.0)


def test_a_view_of_two_that_cannot_complete_is_given_up():
    options = {"membership": "majority", "partitions": "yes", "turn": "0.5", "stop": "1", "replicas": "3"}
    options |= {"faults": "12", "runs": "0", "tellers": "0", "durable": "0", "outage": "100", "servers": "no"}
    assert Simulation(12, plan=plan_of(12, options)).run() == []


def test_a_witness_whose_syncs_outlast_a_ping_timeout_gets_its_snapshot():
    cluster = Model()
    cluster.all["3"].slowness = 0.6
    cluster.crash(cluster.all["2"])
    cluster.run(cluster.now + 1.0)
    cluster.connect("13")
    assert cluster.run(cluster.now + 20.0, cluster.serving)


def test_two_halves_that_need_the_same_two_witnesses_do_not_keep_one_each():
    cluster = Model(servers=4)
    cluster.step("restart 1234")
    cluster.connect("134|234")
    for half, witness in ("14", "23"):
        cluster.cut[cluster.all[half].url, cluster.all[witness].url] = True
    cluster.run(cluster.now + 1.5)
    cluster.connect("134|234")
    assert cluster.run(cluster.now + 5.0, cluster.serving)


def test_a_witness_with_a_full_disk_is_named_instead_of_a_recovery():
    cluster = Model()
    cluster.fill(cluster.all["3"], True)
    cluster.play(["wait", "13"])
    assert "s3 cannot step in until there is room" in status(cluster, "1")["notes"][-1]
    cluster.fill(cluster.all["3"], False)
    assert cluster.run(cluster.now + 2.0, cluster.serving)


def test_a_member_that_has_stopped_its_view_gives_no_snapshot_to_a_node_with_a_later_one():
    """Its lease may still run, as when it is being removed and the last voter has gone on alone."""
    cluster = Model()
    leader, member = (cluster.all[number].replica.context for number in "12")
    assert isinstance(reply_of(cluster, "2", Flush(**leader.stamp(), number=9, members=member.view.members)), Ok)
    later = replace(member.view, number=9, members=(leader.me,))
    restarted = replace(leader.me, incarnation="1:2")
    join = Join(**(leader.stamp() | {"sender": "1:2"}), member=restarted, recovered=later, last_view=later.rank)
    assert "view" not in reply_of(cluster, "2", join).object
    assert not cluster.all["2"].replica.joining.joiners


def test_members_agree_on_who_leads_when_a_disk_fills_during_an_abandoned_change():
    """The second defers to the third because of its disk, which the third must hear although neither is serving."""
    group = Disks(5, majority=True)
    leader, second, *others, last = group.nodes
    group.kill_at("install.send", leader)
    group.crash(last)
    while leader.replica is not None:
        group.run(0.001)
    group.fill(second, True)
    assert group.serve(second, *others, within=5.0)


@pytest.mark.parametrize("was_lazy", [False, True])
def test_whether_a_restarted_half_may_lack_updates_depends_on_how_it_synced_before(was_lazy):
    cluster = Model(lazy=was_lazy)
    cluster.play(["wait"])
    cluster.network = evolve(cluster.network, lazy=not was_lazy)
    cluster.step("restart 13")
    cluster.connect("13")
    assert bool(cluster.run(cluster.now + 8.0, cluster.serving)) is not was_lazy
