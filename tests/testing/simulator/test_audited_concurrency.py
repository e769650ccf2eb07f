"""The audit's check of a queue's concurrency, for steps that have been without a slot."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from dida.scheduler.ledger.store.rows import RUNNING, WAITING, Job
from tools.sweeps.simulator.audit import CONCURRENCY, NARROW, Audit


@pytest.mark.parametrize("has_worker", [False, True])
def test_a_stranded_step_counts_again_once_it_has_a_worker(has_worker):
    world = MagicMock()
    audit = Audit(world, Mock())
    for id in map(str, range(CONCURRENCY + 1)):
        audit.jobs[id] = Job(id, "", ("a",), queue=NARROW.name, queue_key=id, phase=RUNNING, began=1.0)
    step = Mock(id=audit.jobs["0"].execution_id, unassigned=not has_worker)
    world.schedulers[audit.leader.url].machine.executions.of_jobs = {step.id: step}
    audit.stranded.add(step.id)

    with pytest.raises(AssertionError, match="exceeds the concurrency") if has_worker else nullcontext():
        audit._check_start(audit.jobs["1"], 1.0, {}, audit._still_stranded(audit.leader))


@pytest.mark.parametrize("phase", [WAITING, RUNNING])
def test_a_step_that_waited_for_its_retry_may_take_the_slot_that_a_flow_frees_in_the_same_batch(phase):
    audit = Audit(MagicMock(), Mock())
    for id in map(str, range(CONCURRENCY)):
        audit.jobs[id] = Job(id, "", ("a",), queue=NARROW.name, queue_key=id, phase=RUNNING, began=1.0)
    before = {"0": Job("0", "", ("a",), queue=NARROW.name, queue_key="0", phase=phase, began=1.0)}
    flow = audit.jobs["flow"] = Job("flow", "", ("saga",), queue=NARROW.name, phase=RUNNING, began=2.0, flow=True)

    with pytest.raises(AssertionError, match="exceeds the concurrency") if phase == RUNNING else nullcontext():
        audit._check_start(flow, 2.0, before, set())
