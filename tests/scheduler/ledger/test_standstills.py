"""A full backlog lets running tasks send, and the status names those that must wait."""

import pytest

from dida.errors import Unavailable
from dida.protocols.wire.runs import CallInfo
from dida.scheduler.ledger.leading.problems import problems_of
from dida.scheduler.ledger.queueing.capacity import MIN_HEADROOM
from tools.harness.ledgers import StoredLedger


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
