"""A full backlog lets running tasks send, and the status names what holds a queue up."""

import pytest

from dida.client.requests.health import health_of
from dida.errors import Unavailable
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.runs import CallInfo
from dida.scheduler.ledger.leading.problems import problems_of, status_members
from dida.scheduler.ledger.queueing.capacity import MIN_HEADROOM
from tests.support.ledgers import StoredLedger


def test_only_running_tasks_get_headroom_and_beyond_it_they_are_named():
    it = StoredLedger(room=1, max_backlog=2)
    running, queued = it.submit(), it.submit()
    it.advance()
    for sender in ("", queued, "r1-unknown"):
        with pytest.raises(Unavailable):
            it.submit(call=CallInfo(sent_by=sender))
    for _ in range(MIN_HEADROOM):
        it.submit(call=CallInfo(sent_by=running))
    with pytest.raises(Unavailable, match="the backlog is full"):
        it.submit(call=CallInfo(sent_by=running))
    assert problems_of(it.ledger, [])[-1].endswith(f"to send other tasks: {running}")


def test_a_full_storage_gives_no_headroom():
    it = StoredLedger()
    running = it.submit()
    it.advance()
    it.jobs.crowded = True
    with pytest.raises(Unavailable, match="the storage is nearly full"):
        it.submit(call=CallInfo(sent_by=running))


def test_a_note_names_the_oldest_task_while_due_runs_wait_and_none_ends():
    it = StoredLedger(room=2)
    oldest, other = it.submit(), it.submit()
    it.advance()
    it.advance(600)
    assert status_members(it.ledger, []) == {}

    it.submit(), it.submit()
    it.advance(180)
    node = {"id": "s1", "role": "storage", "state": "ready", "pid": 1, "url": "localhost:1"}
    health = health_of([node | status_members(it.ledger, [])])
    assert health.verdict == "healthy"
    assert f"dida show {oldest} --stack" in health.notes[0]

    it.finish(other)
    it.advance(60)
    assert status_members(it.ledger, []) == {}
    it.answer(ChangeQueue("pause", "default"))
    it.advance(600)
    assert status_members(it.ledger, []) == {}
