"""The audit's check of the order in which a queue starts its runs."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from dida.scheduler.ledger.queueing.repeats import MAX_REPEATS_IN_PLACE
from dida.scheduler.ledger.store.rows import RUNNING, Job
from tools.sweeps.simulator.audit import Audit


@pytest.mark.parametrize(
    ("repeats", "priority", "is_wrong"),
    [
        (MAX_REPEATS_IN_PLACE, 0, True),
        (MAX_REPEATS_IN_PLACE + 1, 0, False),
        (MAX_REPEATS_IN_PLACE + 1, 1, False),
        (MAX_REPEATS_IN_PLACE + 1, -1, True),
    ],
)
def test_a_step_that_takes_turns_may_be_passed_by_its_own_priority_but_by_no_lower_one(repeats, priority, is_wrong):
    audit = Audit(MagicMock(), Mock())
    repeated = Job("repeated", "", ("a",), number=1, attempts=(1 + repeats, 0))
    later = Job("later", "", ("a",), number=2, priority=priority, phase=RUNNING, began=2.0)
    audit.jobs = {job.id: job for job in (repeated, later)}
    audit.waits[repeated.id] = Mock(until=1.0)

    with pytest.raises(AssertionError, match="later overtook repeated") if is_wrong else nullcontext():
        audit._check_start(later, 2.0, {repeated.id: repeated}, set())
