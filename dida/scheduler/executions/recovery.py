"""Finds the steps that were lost with a worker, or may have been, so that they are executed again."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from dida.base.failure_kinds import FailureKind
from dida.protocols.wire.chains import RECOVERY_DELAY
from dida.protocols.wire.failed_attempts import LOST_WORKER, FailedAttempt, joined
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.executions import endings, epochs, placement
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.fleet import Places

MAX_SUSPECTED_STEPS = 10
"""The limit for blaming a worker's crash on the steps that it had.

If the worker had at most this many steps, each is a suspect. If it had more, only steps that were also lost before are
suspects. See `ExecutionRecord.isolate_at`.
"""
MAX_SUSPECTED_CRASHES = 5
"""A run fails once this many workers were lost while one of its steps may have been executing on them."""
MAX_LOSSES = 50
"""A run fails once one of its steps has lost its worker this many times.

A loss counts even if the step was only queued on that worker.
"""


def lost_runs(
    executions: Executions, lost_at: Mapping[str, float], there: Collection[str], now: float
) -> list[ExecutionRecord]:
    """Return the runs whose current step was on a worker that is lost or gone, once the recovery delay has passed.

    `lost_at` maps lost workers to the time of their loss. `there` has the workers that are still present.
    """
    return [run for run in executions.open if run.is_lost(lost_at, there, now)]


def doubtful_runs(
    executions: Executions,
    lost_at: Mapping[str, float],
    now: float,
    spared: Callable[[ExecutionRecord], bool] = lambda run: False,
) -> list[ExecutionRecord]:
    """Find the runs whose current step may not have reached any worker, and start a new execution of each.

    Return these runs. Their steps must be sent again (`Executions.to_redispatch`). Any execution that has begun is
    superseded. There are three cases:

    - The previous step's worker was lost, perhaps before it forwarded the step.
    - The step's own worker was lost just before the previous step's report arrived. That report may have been late.
    - No worker has confirmed in time that it has the step (`Executions.doubts`).

    In the first two cases, a run is skipped for now if `spared` returns True for it.
    """
    found = []
    run: ExecutionRecord | None
    for run in executions.open:
        when = run.doubtful_since(lost_at)
        if when is not None and now >= when + RECOVERY_DELAY and not spared(run):
            run.handled_loss_at = when
            epochs.start_new_epoch(executions, run)
            run.redispatch_reason = "its worker, or the one before it, was lost"
            found.append(run)
    for id in [id for id, (_, since) in executions.doubts.items() if now >= since + RECOVERY_DELAY]:
        del executions.doubts[id]
        if (run := executions.get(id)) and run.state == GOING_ON and not run.redispatch_reason:
            epochs.start_new_epoch(executions, run)
            run.redispatch_reason = "no worker confirmed that it has the step"
            found.append(run)
    return found


def on_lost(
    executions: Executions, run: ExecutionRecord, workers: Places, now: float, others: int = 0, wall: float = 0.0
) -> ExecutionRecord | None:
    """Have a run's current step sent again after its worker was lost, to another worker if possible.

    If the step has been lost too often, fail the run and return it. Otherwise return None. `others` is the number of
    other runs' steps that were lost with the same worker. `wall` is the time in seconds since 1970.
    """
    step = run.current
    assert step is not None
    lost = run.workers_lost[step.position] = run.workers_lost.get(step.position, 0) + 1
    has_begun = run.queued is not step
    blamed = run.suspected_crashes[step.position] = run.suspected_crashes.get(step.position, 0) + has_begun
    run.queued = None
    if blamed >= MAX_SUSPECTED_CRASHES or lost >= MAX_LOSSES:
        why, parts = run.reason_at(step, f"was lost: {lost} workers died, or broke their connection, while they had it")
        failure = Failure(why, kind=FailureKind.LOST_WORKER, reason_parts=parts)
        return endings.on_failed(executions, run.id, failure, now, step.position)
    if has_begun:
        number = max(step.attempt, run.retry_at(step.position)[0])
        attempt = FailedAttempt(round(wall, 3), step.worker, LOST_WORKER, number, step.position)
        run.failed_attempts = joined(run.failed_attempts, [attempt])
    if lost > 1 or others < MAX_SUSPECTED_STEPS:
        run.isolate_at = step.position
    if workers:
        placement.reassign(executions, run.id, step.position, (step.worker,), workers, now, run.round)
    else:
        epochs.start_new_epoch(executions, run)
    run.current_since = run.handled_loss_at = (
        now  # else the same loss would make it doubtful, if its worker is back already
    )
    run.redispatch_reason = "its worker was lost"
    return None
