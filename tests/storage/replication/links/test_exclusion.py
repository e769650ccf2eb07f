"""What a node does while a broken link keeps it out, and what it says."""

import pytest
from attrs import evolve

from dida.protocols.replication.views import Heard
from dida.storage.disk import archive
from dida.storage.replication.base.entries import Noted
from tools.sweeps.broken_links.cases import Case
from tools.sweeps.broken_links.trial import Trial, with_rare_ticks
from tools.sweeps.simulator.checkpoints import through_checkpoints
from tools.sweeps.simulator.links import ONE_WAY
from tools.sweeps.simulator.network import Network

pytestmark = pytest.mark.slow

KEPT_OUT_WITHIN = 16
BEYOND_THE_START_DEADLINE = 40


@pytest.fixture(autouse=True)
def _rare_ticks():
    with with_rare_ticks(3):
        yield


def kept_out(case):
    """Return a group in which one node is kept out, and lacks the updates of the others."""
    trial = Trial(Case.parse(case))
    trial.break_links()
    trial.wait(KEPT_OUT_WITHIN)
    assert trial.probes.round()
    return trial


@pytest.mark.parametrize(("link", "middle"), [("1-2", 3), ("1-3", 2), ("2-3", 1)])
def test_an_outsider_does_not_outrank_the_group(link, middle):
    trial = kept_out(f"3 available disk drop {link}")
    node, on_two_disks = trial.nodes[middle - 1], list(trial.probes.acknowledged)
    trial.cluster.crash(node)
    trial.wait(BEYOND_THE_START_DEADLINE)
    trial.probes.round()

    trial.cluster.start(node)
    trial.cluster.links.heal()
    assert trial.wait(45, trial.is_whole)
    assert [key for key in on_two_disks if node.replica.state.store.newest(key) is None] == []


@pytest.mark.parametrize(
    ("store", "remedy"),
    [
        ("disk", "stop this node and run dida data force on its directory, without their later commits"),
        ("memory", "restart this node, which then has no records"),
    ],
)
def test_the_log_and_the_status_say_whom_an_outsider_waits_for(store, remedy):
    trial = kept_out(f"3 available {store} drop 2-3")
    s1, s2, s3 = trial.nodes
    trial.cluster.crash(s1)
    trial.cluster.crash(s2)
    trial.wait(BEYOND_THE_START_DEADLINE)

    text = f"waits for s1, s2: they went on while a broken link kept this node out (lost for good: {remedy})"
    assert text in s3.replica.context.notes
    assert any(text in reason for reason in trial.health().reasons)

    trial.cluster.links.heal()
    trial.cluster.start(s1)
    trial.cluster.start(s2)
    assert trial.wait(45, trial.is_whole)
    assert trial.health().verdict == "healthy"


@pytest.mark.parametrize("from_checkpoint", [False, True])
def test_an_outsider_keeps_waiting_after_its_own_restart(from_checkpoint):
    trial = kept_out("3 available disk drop 2-3")
    cluster, (s1, _, s3) = trial.cluster, trial.nodes
    cluster.config = evolve(cluster.config, older_deadline=5.0)
    if from_checkpoint:
        cluster.recover = lambda node, *rest: through_checkpoints(node.disk, [len(node.disk)], *rest)
    cluster.crash(s1)
    cluster.crash(s3)
    cluster.start(s3)
    trial.wait(BEYOND_THE_START_DEADLINE)
    assert s3.replica.context.view is None
    assert (
        archive._why_stale(s3.replica.joining.recovered)
        == "a broken link has kept it out, and s1, s2 continued without it"
    )


def test_an_exclusion_ends_with_the_next_view():
    trial = kept_out("3 available disk drop 2-3")
    s3 = trial.nodes[2]
    trial.cluster.links.heal()
    assert trial.wait(20, trial.is_whole)
    trial.wait(1)

    for node in trial.nodes:
        trial.cluster.crash(node)
    trial.cluster.start(s3)
    trial.wait(BEYOND_THE_START_DEADLINE)
    assert list(trial.serving()) == ["s3"]


def test_one_returning_member_ends_the_wait():
    """The outsider has the lower number, so s3 leaves it to begin."""
    trial = kept_out("3 available memory drop 1-2")
    s1, _, s3 = trial.nodes
    assert list(trial.serving()) == ["s1", "s3"]
    trial.cluster.crash(s1)
    trial.cluster.crash(s3)
    trial.cluster.start(s3)
    trial.wait(BEYOND_THE_START_DEADLINE)
    assert list(trial.serving()) == ["s2", "s3"]


def kept_out_while_s4_is_down():
    """Return a group in which s3 is kept out of a view of s1 and s2."""
    trial = Trial(Case.parse("4 available memory drop 2-3"))
    trial.cluster.crash(trial.nodes[3])
    trial.wait(5)
    trial.break_links()
    trial.wait(KEPT_OUT_WITHIN)
    assert list(trial.serving()) == ["s1", "s2"]
    return trial


def test_a_node_that_was_no_member_does_not_end_the_wait():
    trial = kept_out_while_s4_is_down()
    s1, s2, _, s4 = trial.nodes
    trial.cluster.crash(s1)
    trial.cluster.crash(s2)
    trial.cluster.start(s4)
    assert not trial.wait(BEYOND_THE_START_DEADLINE, lambda: bool(trial.serving()))


def test_an_outsider_waits_for_the_members_of_the_latest_view():
    trial = kept_out_while_s4_is_down()
    s1, s2, s3, s4 = trial.nodes
    trial.cluster.start(s4)
    trial.wait(5)
    for node in (s1, s2, s4):
        trial.cluster.crash(node)
    trial.wait(15)
    assert s3.replica.context.notes[-1].startswith("waits for s1, s2, s4: ")


def test_an_outsider_in_a_later_era_gives_the_other_member_time_to_return():
    """Only s2 has the latest records, since s1 returns with an empty disk."""
    trial = Trial(Case.parse("3 available disk drop 2-3"))
    cluster, (s1, s2, s3) = trial.cluster, trial.nodes
    for node in trial.nodes:
        cluster.crash(node)
    cluster.start(s1)
    assert trial.wait(BEYOND_THE_START_DEADLINE, lambda: bool(trial.serving()))
    cluster.start(s2)
    cluster.start(s3)
    assert trial.wait(10, trial.is_whole)
    assert s3.replica.context.view.era > 0

    trial.break_links()
    trial.wait(KEPT_OUT_WITHIN)
    cluster.crash(s1)
    cluster.crash(s2)
    s1.lose_disk()
    cluster.start(s1)
    assert not trial.wait(BEYOND_THE_START_DEADLINE, lambda: bool(trial.serving()))


def test_an_outsider_stores_each_view_once():
    """It asks to join ten times a second, perhaps for days, and each such entry is synced at once."""
    trial = kept_out("3 available disk drop 2-3")
    assert sum(isinstance(entry, Noted) for entry in trial.nodes[2].disk) == 1


def test_a_node_that_was_merely_down_stores_no_exclusion():
    """The members still report its address as unreached when it returns."""
    trial = Trial(Case.parse("3 available disk drop 2-3"))
    s3 = trial.nodes[2]
    trial.cluster.crash(s3)
    trial.wait(KEPT_OUT_WITHIN)
    trial.cluster.start(s3)
    assert trial.wait(10, trial.is_whole)
    assert not any(isinstance(entry, Noted) for entry in s3.disk)


def test_an_outsider_in_a_cluster_suggests_a_recovery_and_no_forced_start():
    trial = kept_out("3 cluster disk drop 2-3")
    s1, s2, s3 = trial.nodes
    trial.cluster.crash(s1)
    trial.cluster.crash(s2)
    trial.wait(15)
    assert "see dida recover" in s3.replica.context.notes[-1]


@pytest.mark.parametrize(("membership", "begins"), [("majority", True), ("available", False)])
def test_only_a_recovered_quorum_ignores_the_news_of_a_view(membership, begins):
    """Under `majority`, that view may be stalled for good. Under `available`, a second one would be its rival."""
    trial = Trial(Case.parse(f"3 {membership} disk drop 2-3"))
    for node in trial.nodes:
        trial.cluster.crash(node)
    for node in trial.nodes:
        trial.cluster.start(node)

    for _ in range(5):
        for node in trial.nodes:
            node.replica.joining.on_joined(Heard(view_age=0.0), trial.cluster.time(node))
        trial.wait(1)
    assert bool(trial.serving()) is begins


@pytest.mark.parametrize("absence", [2, 45])
@pytest.mark.parametrize("link", ["drop 1-2", "drop> 2-1"])
def test_an_outsider_and_a_restarted_node_begin_no_empty_group(link, absence):
    trial = kept_out(f"3 majority memory {link}")
    _, s2, s3 = trial.nodes
    trial.cluster.crash(s3)
    trial.wait(absence)
    trial.cluster.network = Network(mean_delay=0.05)  # s2 may hear from s3 before that has heard from s1
    trial.cluster.start(s3)
    assert not trial.wait(BEYOND_THE_START_DEADLINE, lambda: s2.replica.context.view is not None)


def restart_two_of_two(kind):
    """Return a group whose last view has only s1 and s2, after a restart of all with a broken link between those."""
    trial = Trial(Case.parse(f"3 majority disk {kind} 1-2"))
    trial.cluster.stop(trial.nodes[2], 10.0)
    trial.wait(5)
    for node in trial.nodes:
        trial.cluster.crash(node)
    trial.break_links()
    return trial


@pytest.mark.parametrize("kind", ["drop", "refuse", *ONE_WAY])
def test_neither_end_of_a_broken_link_suggests_a_forced_start(kind):
    trial = restart_two_of_two(kind)
    for node in trial.nodes:
        trial.cluster.start(node)
    trial.wait(30)

    for node in trial.nodes[:2]:
        notes = " ".join(node.replica.context.notes)
        assert "check the network and the firewalls" in notes
        assert "force" not in notes


def test_a_forced_start_is_suggested_once_the_other_end_has_stopped():
    trial = restart_two_of_two("drop")
    for node in trial.nodes:
        trial.cluster.start(node)
    trial.wait(15)
    trial.cluster.crash(trial.nodes[1])
    trial.wait(15)
    assert "dida data force on s1" in trial.nodes[0].replica.context.notes[-1]


@pytest.mark.parametrize("case", ["2 available disk drop> 2-1", "3 available disk drop> 3-1,3-2"])
def test_an_outsider_that_only_hears_probes_begins_no_view(case):
    trial = Trial(Case.parse(case))
    trial.break_links()
    trial.wait(30)
    *members, outsider = trial.nodes
    assert list(trial.serving()) == [node.name for node in members]

    for node in members:
        trial.cluster.crash(node)
    assert not trial.wait(BEYOND_THE_START_DEADLINE, lambda: outsider.replica.context.view is not None)


def start_with_damaged_folder(cluster, node):
    node.lose_disk()
    config = cluster.config
    cluster.config = evolve(config, damaged=True)
    cluster.start(node)
    cluster.config = config


def test_a_damaged_folder_is_not_reported_as_a_broken_link():
    trial = Trial(Case.parse("3 majority disk drop 1-2"))
    s1, *others = trial.nodes
    for node in trial.nodes:
        trial.cluster.crash(node)
    trial.cluster.start(s1)
    for node in others:
        start_with_damaged_folder(trial.cluster, node)
    trial.wait(15)
    assert "dida data force on s1" in s1.replica.context.notes[-1]


def test_members_that_return_with_damaged_folders_end_an_exclusion():
    trial = kept_out("3 available disk drop 2-3")
    cluster, (*members, s3) = trial.cluster, trial.nodes
    s3.replica.context.config = evolve(s3.replica.context.config, older_deadline=20.0)
    cluster.links.heal()
    for node in members:
        cluster.crash(node)
        start_with_damaged_folder(cluster, node)
    assert trial.wait(BEYOND_THE_START_DEADLINE, trial.is_whole)


def test_an_outsider_notes_the_era_of_the_view_and_not_its_own():
    """With s3's later era, the noted view would outrank the group's next one, and all would wait for it."""
    trial = Trial(Case.parse("3 available disk drop 1-3"))
    cluster, (s1, s2, s3) = trial.cluster, trial.nodes
    cluster.crash(s3)
    trial.wait(5)
    trial.probes.round()
    for node in (s1, s2):
        cluster.damage("drop", node, s3)
    cluster.start(s3)
    assert trial.wait(BEYOND_THE_START_DEADLINE, lambda: "s3" in trial.serving())

    cluster.crash(s3)
    cluster.links.heal()
    trial.break_links()
    cluster.start(s3)
    trial.wait(20)
    assert s3.replica.joining.exclusion.view.rank == s1.replica.context.view.rank
