"""The checks of where a step is sent: to a worker with its labels, and to a pool only when a process is free."""

from __future__ import annotations

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions
from tools.sweeps.simulator.needs import POOLED, PROCESSES, RESERVED_QUEUE, RESERVED_WORKER, WORKER_LABELS, place_for


def check_labels(worker: str, request: Execute, queue: str) -> None:
    """Raise AssertionError if a worker has received a step that needs a label which the worker lacks."""
    step = request.chain[request.next - request.base]  # a worker may hand on only the end of a chain
    for label in place_for(step.operator, queue).labels:
        assert label in WORKER_LABELS[worker], f"{request.meta.run} is sent to {worker}, which lacks the label {label}"


def check_reservation(worker: str, run: str, queue: str) -> None:
    """Raise AssertionError if the reserved worker has received a run that is not from its queue.

    A non-durable run has no queue, so it is a violation too.
    """
    assert worker != RESERVED_WORKER or queue == RESERVED_QUEUE, f"{run} is sent to {worker}, which is reserved"


def check_pool(worker: str, request: Execute, executions: Executions) -> None:
    """Raise AssertionError if a scheduler sends a step to a process pool that is already full.

    A repeated request is not checked. Only the durable steps that this scheduler has assigned count. The worker may
    also be finishing steps that the scheduler has abandoned or never knew.
    """
    if request.assignment.operator not in POOLED or request.repeated:
        return
    others = [run.id for run in executions.of_jobs.values() if run.id != request.meta.run and _has_process(run, worker)]
    assert len(others) < PROCESSES, f"{request.meta.run} is sent to {worker}, whose pool is busy with {others}"


def _has_process(run: ExecutionRecord, worker: str) -> bool:
    if run.state != GOING_ON or run.current is None or run.redispatch_reason:
        return False
    return run.current.worker == worker and run.current.operator in POOLED
