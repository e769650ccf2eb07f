"""A clock that jumps forward expires no ended run and no idempotency key."""

import pytest

from dida.scheduler.ledger.ended.retention import MAX_AGE
from dida.scheduler.ledger.store.trusted_time import HOLD_SECONDS
from tools.harness.ledgers import StoredLedger

YEAR = 365 * 86_400


def with_an_ended_run(**limits):
    ledger = StoredLedger(**limits)
    run = ledger.submit(id="key")
    ledger.advance()
    ledger.finish(run)
    ledger.advance()
    return ledger, run


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("keep", [0, 10], ids=["key alone", "whole run"])
def test_a_jump_that_is_corrected_loses_nothing(keep, fails_over):
    ledger, run = with_an_ended_run(keep=keep)
    ledger.wall += YEAR
    if fails_over:
        ledger.fail_over()
    ledger.advance(3600)
    assert (run in ledger.jobs.all) == bool(keep)
    assert ledger.submit(id="key") == run
    ledger.wall -= YEAR
    ledger.advance(MAX_AGE)
    ledger.advance()
    assert ledger.work == {}


def test_a_jump_that_lasts_a_day_is_believed():
    ledger, run = with_an_ended_run()
    ledger.wall += YEAR
    ledger.advance()
    ledger.advance(HOLD_SECONDS - 1)
    assert run in ledger.jobs.all
    ledger.advance(2)
    assert run not in ledger.jobs.all


def test_a_scheduler_that_starts_with_a_wrong_clock_waits_a_day_too():
    before, run = with_an_ended_run()
    ledger = StoredLedger(wall=before.wall + YEAR)
    ledger.records = before.records
    ledger.fail_over()
    ledger.advance()
    ledger.advance(HOLD_SECONDS - 1)
    assert run in ledger.jobs.all
    ledger.advance(2)
    assert run not in ledger.jobs.all


def test_the_limit_on_the_number_of_runs_holds_meanwhile():
    ledger, first = with_an_ended_run(keep=1)
    ledger.wall += YEAR
    second = ledger.submit()
    ledger.advance()
    ledger.finish(second)
    ledger.advance()
    assert (first in ledger.jobs.all, second in ledger.jobs.all) == (False, True)
    assert ledger.submit(id="key") == first
