"""Senders in a loop share the leader's commits, and nobody else waits for them."""

import pytest

from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.flows import Turn, Turned
from dida.protocols.wire.grammar import unstructure
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Run
from dida.scheduler.ledger.leading.senders import RETURN_SECONDS
from tools.harness.leaders import LeadingScheduler

MOMENT = RETURN_SECONDS / 10


def ask(leader, work):
    """Begin a request, let a moment pass, and return the list that gets the reply."""
    replies = []
    leader.tasks.start(work, replies)
    leader.clock.advance(MOMENT)
    return replies


def send(leader, sender, **options):
    return ask(leader, leader.machine.submit(Run("in", ("a",), durable=True, delay=3600.0, **options), sender=sender))


def commit(leader):
    (query,) = leader.to_storage
    leader.answer(query)
    leader.clock.advance(MOMENT)


def start_loops(leader):
    """Let two senders fall into step. Both have just got a reply, and the leader waits for them."""
    leader.settle()
    send(leader, "a")
    send(leader, "b")
    commit(leader)
    send(leader, "a")
    commit(leader)
    send(leader, "b")
    commit(leader)
    send(leader, "a")
    commit(leader)
    return leader


def test_senders_in_a_loop_share_each_commit():
    leader = start_loops(LeadingScheduler())
    for _ in range(5):
        first = send(leader, "a")
        assert not leader.to_storage
        second = send(leader, "b")
        commit(leader)
        assert first and second


def test_a_lone_sender_never_waits():
    leader = LeadingScheduler()
    for _ in range(5):
        replies = send(leader, "a")
        commit(leader)
        assert replies


def test_a_sender_that_stays_away_delays_only_one_commit():
    leader = start_loops(LeadingScheduler())
    replies = send(leader, "a")
    assert not leader.to_storage
    leader.clock.advance(RETURN_SECONDS)
    commit(leader)
    assert replies

    leader.settle()
    send(leader, "a")
    assert leader.to_storage


def test_the_leader_wakes_for_a_run_after_both_senders_have_stayed_away():
    leader = start_loops(LeadingScheduler())
    leader.settle()
    send(leader, "c")
    assert leader.to_storage


@pytest.mark.parametrize("waiter", ["request", "caller", "turn", "release"])
def test_any_other_waiter_ends_the_wait(waiter):
    leader = LeadingScheduler()
    leader.submit("main")
    start_loops(leader)
    send(leader, "a")
    assert not leader.to_storage

    if waiter == "request":
        ask(leader, leader.machine.requests.change(ChangeQueue("pause", "default")))
    elif waiter == "caller":
        send(leader, "c", wait=True)
    elif waiter == "release":
        ask(leader, leader.machine.election.release())
    else:
        leader.tasks.resume(leader.asked(Turn)[-1], Ok((), unstructure(Turned([]))))
        leader.clock.advance(MOMENT)
    assert leader.to_storage
