"""The audit's check of a queue's concurrency, after only reserved workers could be reached."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from dida.scheduler.ledger.store.rows import RUNNING, Job
from dida.testing.simulator.audit import CONCURRENCY, NARROW, Audit


@pytest.mark.parametrize("has_worker", [False, True])
def test_a_stranded_step_counts_again_once_it_has_a_worker(has_worker):
    world = MagicMock()
    audit = Audit(world, Mock())
    for id in map(str, range(CONCURRENCY + 1)):
        audit.jobs[id] = Job(id, "", ("a",), queue=NARROW.name, queue_key=id, phase=RUNNING, began=1.0)
    step = Mock(id=audit.jobs["0"].child, unassigned=not has_worker)
    world.schedulers[audit.leader.url].machine.runs.children = {step.id: step}
    audit.stranded.add(step.id)

    with pytest.raises(AssertionError, match="exceeds the concurrency") if has_worker else nullcontext():
        audit._check_start(audit.jobs["1"], 1.0, {}, audit._still_stranded(audit.leader))
