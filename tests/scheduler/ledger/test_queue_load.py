"""Queues tell scheduled runs from due ones, and those from the ones that execute."""

from types import SimpleNamespace

from dida.protocols.wire.durable import ListQueues, Retry
from dida.protocols.wire.reasons import WaitKind
from dida.protocols.wire.runs import Cancel
from tools.harness.ledgers import StoredLedger


def figures(stored, names="scheduled due executing late"):
    (queue,) = stored.answer(ListQueues()).object["queues"]
    return [queue[name] for name in names.split()]


def test_a_delayed_run_is_late_only_from_its_time():
    stored = StoredLedger(room=0)
    stored.submit(delay=3600)
    stored.answer(Cancel(stored.submit(delay=3600)))
    stored.advance(600)
    assert figures(stored) == [1, 0, 0, 0]
    stored.fail_over()
    assert figures(stored, "scheduled queued") == [1, 1]
    stored.advance(3005)
    assert figures(stored) == [0, 1, 0, 5]


def test_a_run_that_has_just_become_due_does_not_hide_a_late_one():
    stored = StoredLedger(room=0)
    stored.submit(delay=600)
    stored.submit()
    stored.advance(601)
    assert figures(stored, "oldest_wait") == [601]


def test_a_retried_run_is_late_only_from_its_retry():
    stored = StoredLedger(room=0)
    run = stored.submit()
    stored.answer(Cancel(run))
    stored.advance(600)
    stored.jobs.unsaved.clear()
    stored.answer(Retry(run, id="again"))
    stored.advance(2)
    assert figures(stored, "oldest_wait") == [2]


def test_a_run_in_its_backoff_is_scheduled():
    stored = StoredLedger()
    run = stored.submit()
    stored.advance()
    stored.jobs.postponed.reschedule(stored.jobs.all[run], WaitKind.BACKOFF, 60, "boom")
    assert figures(stored) == [1, 0, 0, 0]
    stored.advance(60)
    assert figures(stored) == [0, 0, 1, 0]


def test_a_run_with_a_slot_but_no_process_is_due():
    stored = StoredLedger()
    stored.submit()
    stored.advance(9)
    stored.jobs.tasks.execution_of = lambda job: SimpleNamespace(unassigned=False, redispatch_reason="", queued=job)
    assert figures(stored) == [0, 1, 0, 9]
    assert figures(stored, "queued running oldest_wait") == [0, 1, 0]
