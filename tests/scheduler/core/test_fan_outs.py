"""A batch takes a bounded amount of workflows' commands, so the leader hears of a full storage in time."""

import pytest

from dida.protocols.wire.flows import Command, Output, Turn, Turned
from dida.scheduler.core.effects import AskLedger
from dida.scheduler.ledger.replay import turns
from tools.harness.leaders import LeadingScheduler

LARGE = "x" * 190_000
CALLS = Turned([Command("call", "a", LARGE)])
OUTPUTS = Turned(outputs=[Output("publish", "page", [f'"{LARGE}"'])])
PER_BATCH = 3


def stalled_after(count, reply=CALLS):
    """Return a leader and its workflows, which have all replied while the storage does not answer."""
    it = LeadingScheduler()
    jobs = [it.submit("main") for _ in range(count)]
    it.delay(AskLedger)
    it.tick(1.0)
    for query in it.asked(Turn):
        it.reply(query, reply)
    return it, jobs


def applied(it, jobs):
    histories = it.ledger.jobs.flows.histories
    return [job for job in jobs if histories[job.id].seen]


@pytest.mark.parametrize("reply", [CALLS, OUTPUTS], ids=["calls", "outputs"])
def test_replies_wait_for_a_later_batch_in_their_order_and_are_applied_once(reply):
    it, jobs = stalled_after(8, reply)
    assert applied(it, jobs) == jobs[:PER_BATCH]
    while len(applied(it, jobs)) == PER_BATCH:
        it.answer(it.to_storage[0])
        it.settle()
    assert applied(it, jobs) == jobs[: 2 * PER_BATCH]

    it.release()
    it.tick(0.1)
    assert applied(it, jobs) == jobs
    assert len(it.asked(Turn)) == len(jobs)
    assert it.ledger.jobs.open == len(jobs) * (1 + len(reply.commands))


def test_held_replies_count_as_turns_in_flight(monkeypatch):
    monkeypatch.setattr(turns, "MAX_TURNS_IN_FLIGHT", 5)
    it, _ = stalled_after(20)
    for query in it.asked(Turn)[5:]:
        it.reply(query, CALLS)
    assert len(it.asked(Turn)) == PER_BATCH + 5


def test_closing_a_batch_makes_no_room():
    it, jobs = stalled_after(5)
    it.ledger.table.close_batch()
    it.ledger.tick()
    assert applied(it, jobs) == jobs[:PER_BATCH]


def test_a_held_reply_is_dropped_with_its_session():
    it, jobs = stalled_after(5)
    it.ledger.jobs.flows.force_cancellation(jobs[-1])
    it.release()
    it.tick(0.1)
    assert jobs[-1].phase == "cancelled"
    assert not any(job.parent == jobs[-1].id for job in it.ledger.jobs.all.values())
    assert not it.ledger.jobs.flows.held
