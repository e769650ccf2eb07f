"""Under `available`, both sides of a partition take in the same joiner. The only side with an update must keep it."""

from itertools import permutations

import pytest

from dida.protocols.replication.views import Counts
from dida.storage.replication.views import sides
from tests.storage.replication.views.support import Daemons
from tests.support.lone_replica import in_view, view_of

ORDERS = ["before the vote", "after the vote", "restart after the vote"]


def taken_in_twice(order, numbers, is_writer_first=True):
    """Return a system and its nodes. One side is paused while it takes in the joiner, which now reaches the other."""
    daemons = Daemons(3)
    cluster = daemons.cluster
    writer, other, joiner = (daemons.nodes[each] for each in numbers)
    daemons.begin(*daemons.nodes)
    daemons.write(writer, "old")
    daemons.crash(joiner)
    assert daemons.serve(*(each for each in daemons.nodes if each is not joiner))
    first, second = (writer, other) if is_writer_first else (other, writer)
    daemons.isolate(second)
    assert daemons.serve(writer) and daemons.serve(other)
    for _ in range(3):  # more views, so that the side without updates ranks higher
        other.replica.membership.wants_transactions = True
        daemons.run(0.3)
    daemons.write(writer, "new")

    def is_due():
        if order == "before the vote":
            return joiner.replica.joining.has_snapshot_of_another(second.replica.context.incarnation)
        return joiner.replica.membership.promise.ballot.leader == first.replica.context.incarnation

    daemons.start(joiner)
    assert cluster.run(cluster.now + 5, is_due)
    cluster.pause(first)
    del cluster.cut[joiner.url, second.url], cluster.cut[second.url, joiner.url]
    if order == "restart after the vote":
        daemons.crash(joiner)
        daemons.start(joiner)
    return daemons, first, second, joiner


def keys_after_healing(daemons, paused):
    daemons.cluster.cut.clear()
    daemons.cluster.resume(paused)
    return daemons.outcome(within=20.0)[0]


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0.1, 0.7, 6.0])
@pytest.mark.parametrize("order", ORDERS)
def test_the_side_with_the_update_wins(order, pause):
    for numbers in permutations(range(3)):
        daemons, writer, _, _ = taken_in_twice(order, numbers)
        daemons.run(pause)
        assert keys_after_healing(daemons, writer) == ["new", "old"], numbers


@pytest.mark.slow
@pytest.mark.parametrize("is_writer_first", [True, False])
@pytest.mark.parametrize("order", ORDERS)
def test_it_wins_although_the_joiner_has_become_a_leader(order, is_writer_first):
    for numbers in permutations(range(3)):
        daemons, first, second, joiner = taken_in_twice(order, numbers, is_writer_first)
        assert daemons.serve(*sorted((second, joiner), key=lambda node: node.number), within=10.0)
        daemons.crash(second)
        assert daemons.serve(joiner, within=10.0)
        assert keys_after_healing(daemons, first) == ["new", "old"], numbers


def test_views_that_share_only_a_joiner_are_rivals():
    """This rule and the next stand in for each other in the orders above, so each has a test of its own."""
    assert sides.are_rivals(view_of("13"), view_of("23", era=1))
    assert not sides.are_rivals(view_of("13"), view_of("32", era=1))


@pytest.mark.parametrize(("updates", "is_rival"), [(3, True), (4, False)])
def test_a_view_that_lacks_what_all_members_had_is_a_rival_whoever_leads_it(updates, is_rival):
    replica = in_view(1, view_of("13"))
    replica.state.stream_ends.final_counts = {"7:old": 4}
    assert replica.membership._is_rival(view_of("3", 9, era=1), Counts({"7:old": updates})) == is_rival
