"""What counts as a side's own update, and what must be true before a node gives way or goes on alone."""

import pytest
from msgspec.structs import replace

from dida.protocols.replication.views import Counts
from dida.protocols.wire.messages import Create, LedgerCommit, Ok
from tests.storage.replication.views.support import HEARTBEAT, Daemons, asks
from tests.support.lone_replica import in_view, member, view_of


def crash_at_reply(daemons, coordinator, request, *nodes):
    """Crash the nodes when the request is acknowledged, before the participants hear of its outcome."""
    on_reply = daemons.cluster.on_reply
    daemons.cluster.on_reply = lambda *reply: daemons.crash(*nodes)
    daemons.cluster.ask(coordinator.url, request, "request")
    daemons.run(0.5)
    daemons.cluster.on_reply = on_reply


def test_a_prepared_batch_of_tasks_is_an_update_although_it_writes_the_leader_row():
    daemons = Daemons()
    one, two, three = daemons.nodes
    daemons.begin(one, two, three)
    daemons.update(one, HEARTBEAT)
    daemons.run(0.5)
    daemons.crash(one)
    assert daemons.serve(two, three)
    crash_at_reply(daemons, two, LedgerCommit({}, {"leader": "2", "Job/1": "v"}), two, three)

    daemons.begin(one)
    daemons.start(three)
    assert three.replica.state.prepared.by_key
    assert daemons.outcome(within=7.0) == ([], [])
    rows, _ = one.replica.state.store.page("", 100, ledger=True)
    assert "Job/1" in rows


def test_a_snapshot_says_which_commits_were_made_without_their_coordinator():
    daemons = Daemons()
    one, two, three = daemons.nodes
    daemons.begin(one, two, three)
    crash_at_reply(daemons, two, Create("new", "v"), one, two, three)
    daemons.begin(three)

    one.lose_disk()
    daemons.start(one)
    assert daemons.serve(one, three)
    assert three.replica.state.stream_ends.certain
    assert one.replica.state.stream_ends.certain == three.replica.state.stream_ends.certain


@pytest.mark.parametrize(("clash", "steps_down"), [({}, True), ({"replica": 1}, False), ({"id": "s1"}, False)])
def test_a_view_steps_down_only_for_a_joiner_that_it_would_accept(clash, steps_down):
    replica = in_view(1, view_of("1", era=9))
    request = asks(2, view_of("2"), counts=Counts({"2:1": 1}))
    reply = replica.membership.on_join(replace(request, member=replace(member(2, 2), **clash)), 0.0)
    assert (replica.context.view is None) == steps_down
    assert isinstance(reply, Ok) == steps_down


def test_a_node_waits_for_a_listed_one_to_which_a_diskless_member_may_have_passed_its_state():
    daemons = Daemons(diskless="2", begin=True)
    one, two, three = daemons.nodes
    daemons.begin(one, two)
    daemons.crash(one)
    daemons.start(three)
    assert daemons.serve(two, three)
    daemons.write(three, "new")
    daemons.crash(two, three)

    daemons.start(one)
    assert not daemons.serve(one, within=4.0)
    daemons.start(two, three)
    assert daemons.outcome() == (["new"], [])
