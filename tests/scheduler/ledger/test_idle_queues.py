"""A tick visits only the queues that can act."""

from types import SimpleNamespace

import pytest

from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.reasons import WaitKind
from dida.scheduler.core.demand import due_runs
from dida.scheduler.ledger.store.rows import QUEUED, RUNNING
from tools.harness.ledgers import StoredLedger


@pytest.fixture
def ledger():
    ledger = StoredLedger()
    for name in ("q", "other"):
        ledger.answer(ChangeQueue("set", name, concurrency=1))
    return ledger


def visited(ledger):
    ledger.advance()
    return [backlog.settings.id for backlog in ledger.ledger.jobs.active]


def test_a_queue_is_visited_only_while_it_has_work(ledger):
    assert visited(ledger) == []
    run = ledger.submit(queue="q")
    assert visited(ledger) == ["q"]
    ledger.finish(run)
    assert visited(ledger) == []


def test_a_delayed_run_costs_no_visits_and_still_starts(ledger):
    run = ledger.submit(queue="q", delay=60)
    assert visited(ledger) == []
    ledger.advance(60)
    assert ledger.ledger.job(run).phase == RUNNING


def test_a_new_leader_visits_the_queues_that_have_work(ledger):
    ledger.submit(queue="q")
    ledger.advance()
    ledger.fail_over()
    assert visited(ledger) == ["q"]


@pytest.mark.parametrize("wait", ["add_returning", "add_resuming", "regain"])
def test_a_started_run_wakes_a_queue_that_has_become_idle(ledger, wait):
    job = ledger.ledger.job(ledger.submit(queue="q"))
    ledger.advance()
    backlog = ledger.ledger.jobs.backlogs["q"]
    backlog.release(job)
    assert visited(ledger) == []
    getattr(backlog, wait)(job)
    assert visited(ledger) == ["q"]
    assert job in backlog.running


def test_a_run_that_waits_for_the_rate_of_its_key_keeps_its_queue_awake(ledger):
    ledger.answer(ChangeQueue("set", "q", per_key_rate=0.1))
    first, second = (ledger.submit(queue="q", queue_key="k") for _ in range(2))
    ledger.advance()
    ledger.finish(first)
    ledger.advance(1)
    ledger.advance(1)
    assert ledger.ledger.job(second).phase == QUEUED
    ledger.advance(10)
    assert ledger.ledger.job(second).phase == RUNNING


def test_the_charts_count_due_runs_without_the_idle_queues(ledger):
    for _ in range(3):
        ledger.submit(queue="q")
    ledger.advance()
    assert due_runs(ledger.ledger) == {"q": 2}


def test_a_settlement_that_is_tried_again_wakes_its_queue(ledger):
    job = ledger.ledger.job(ledger.submit(queue="q"))
    ledger.advance()
    job.settling = ("failed", "its worker is lost")
    ledger.jobs.postponed.reschedule(job, WaitKind.DATABASE, 5, "its database is down")
    assert visited(ledger) == []
    assert ledger.advance(5) == [job.id]


def test_the_charts_count_a_started_run_that_waits_for_a_worker(ledger):
    ledger.submit(queue="q")
    ledger.advance()
    ledger.jobs.tasks.execution_of = lambda job: SimpleNamespace(unassigned=True)
    assert due_runs(ledger.ledger) == {"q": 1}
