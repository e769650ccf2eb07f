"""An SQL step fails or is cancelled only if its SQL has not committed, and no longer can."""

import pytest
from celery.exceptions import SoftTimeLimitExceeded

import dida
from dida.functions.fences import is_below
from dida.scheduler.ledger.steps import settlement
from dida.sql.errors import Failure
from dida.sql.receipts import Receipt
from tests.sql.support import settling
from tests.sql.support.settling import die, either_way, once, raising

bank, send = settling.bank, settling.send


def test_ranks_are_ordered_by_generation_epoch_and_attempt():
    ranks = ["0/0/2/", "0/0/10/", "0/1/3/a", "0/1/1/b", "0/10/1/a", "2/0/1/", "10/0/1/"]
    assert [sum(is_below(other, rank) for other in ranks) for rank in ranks] == list(range(len(ranks)))


@either_way
def test_a_cancellation_waits_for_the_database_and_a_retry_passes_the_fence(bank, commits):
    bank.fault(commits, bank.go_down, die)
    run = bank.submit()
    bank.cancel()
    bank.cancel()
    bank.d.system.durable.crash()
    bank.d.advance(3)
    assert bank.state == ("waiting", commits)
    assert "is waiting for its database" in bank.problems
    bank.is_down = False
    bank.d.advance(6)
    assert (bank.state, bank.bodies, bank.problems) == (("done" if commits else "cancelled", commits), 1, "")
    if not commits:
        run.retry()
    assert (run.result().output, bank.state) == ("5", ("done", 1))


@once
def test_a_run_whose_database_is_gone_can_be_cancelled_in_the_end(bank, monkeypatch):
    monkeypatch.setattr(settlement, "MIN_TRIES_BEFORE_ABANDONING", 3)
    bank.fault(True, bank.go_down, die)
    run = bank.submit()
    bank.cancel()
    bank.d.advance(20)
    assert bank.job.phase == "waiting"
    bank.cancel()
    assert bank.job.phase == "cancelled"
    assert "may have committed" in bank.job.warnings[0]
    bank.is_down = False
    run.retry()
    assert (run.result().output, bank.bodies) == ("5", 1)


@once
@either_way
def test_an_error_counts_only_before_the_commit(bank, commits):
    bank.fault(commits, raising(ValueError("no")))
    bank.submit()
    assert (bank.state, bank.bodies) == (("done" if commits else "failed", commits), 1)


@once
@either_way
def test_a_cancelled_celery_task_ends_as_its_transaction_did(bank, send, commits):
    bank.fault(commits, bank.go_down, die)
    result = send()
    bank.cancel()
    bank.d.advance(3)
    assert (result.ready(), bank.heard) == (False, [])
    bank.is_down = False
    bank.d.advance(6)
    assert (result.state, bank.heard) == (("SUCCESS", ["callback"]) if commits else ("REVOKED", []))
    assert bank.state == ("done" if commits else "cancelled", commits)


@once
@either_way
def test_a_soft_time_limit_counts_only_before_the_commit(bank, send, commits):
    bank.fault(commits, raising(SoftTimeLimitExceeded))
    result = send()
    bank.d.advance(3)
    assert (result.state, bank.heard) == (("SUCCESS", ["callback"]) if commits else ("FAILURE", ["errback"]))
    assert (bank.state, bank.job.warnings) == (("done" if commits else "failed", commits), ())


@once
def test_a_run_with_an_sql_step_is_durable(bank):
    assert bank.d.submit(dida.operator(bank.function()), 5).result().output == "5"
    assert bank.state == ("done", 1)


@once
def test_a_cancellation_is_not_lost_while_a_failure_waits_for_the_database(bank):
    bank.fault(True, bank.go_down, raising(ValueError("no")))
    credit = dida.operator(bank.function())
    bank.d.run("5", [credit, credit])
    bank.d.advance(3)
    assert bank.state == ("waiting", 1)
    bank.cancel()
    bank.is_down = False
    bank.d.advance(6)
    assert bank.state == ("cancelled", 1)


@once
@pytest.mark.parametrize("sensitive", [False, True])
def test_the_status_quotes_the_error_of_a_step_in_doubt_unless_it_is_sensitive(bank, sensitive):
    bank.fault(True, bank.go_down, die)
    bank.d.options(durable=True).submit(dida.operator(sensitive=sensitive)(bank.function()), 5)
    bank.d.advance(3)
    assert "is waiting for its database" in bank.problems
    assert ("the database is down" in bank.problems) != sensitive


@once
def test_the_status_quotes_the_latest_error_of_a_database(bank, monkeypatch):
    """In a long queue, a run may wait for minutes with the error from the beginning of an outage."""
    credit = dida.operator(bank.function())
    monkeypatch.setattr(bank.db, "failure", lambda error: Failure.DISCONNECTED)
    for text in ("it is shutting down", "it is read-only"):
        monkeypatch.setattr(Receipt, "claim", lambda *args, text=text: raising(ConnectionError(text))())
        run = bank.d.options(durable=True).submit(credit, 5)
        bank.d.advance(0)
    assert f"run {run.id} (and 1 more) is waiting for its database" in bank.problems
    assert "it is read-only" in bank.problems
