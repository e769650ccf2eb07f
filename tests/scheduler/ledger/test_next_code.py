"""Which waiting tasks take the current version at their next attempt."""

from unittest.mock import Mock

import pytest

from tests.scheduler.ledger.support import deploy
from tools.harness.ledgers import StoredLedger


@pytest.mark.parametrize(("field", "value"), [("settling", ("failed", "it has timed out")), ("doubt", Mock())])
def test_a_task_stays_while_its_sql_step_may_have_committed(monkeypatch, field, value):
    it = StoredLedger()
    deploy(it, 1)
    job = it.jobs.all[it.submit()]
    it.advance()
    fixed = deploy(it, 2)
    monkeypatch.setattr(it.jobs.postponed, "pending", Mock())
    assert it.jobs.next_code(job) == fixed
    setattr(job, field, value)
    assert it.jobs.next_code(job) is None
