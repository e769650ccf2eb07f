"""Finds the steps that were lost with a worker, or may have been, so that they are executed again."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from dida.base.failure_kinds import FailureKind
from dida.protocols.wire.chains import RECOVERY_DELAY
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.runs import endings, epochs, placement
from dida.scheduler.runs.catalog import Places
from dida.scheduler.runs.run_record import RunRecord
from dida.scheduler.runs.runs import Runs

SUSPECTS = 10
"""The most steps lost with a worker for which each of them is suspected the first time."""
MAX_ATTEMPTS = 5
"""The most executions of one step that may end with the loss of its worker; after one more the run has failed."""
MAX_LOSSES = 50
"""The same, counting also the workers at which the step was only queued."""


def lost_runs(runs: Runs, lost_at: Mapping[str, float], there: Collection[str], now: float) -> list[RunRecord]:
    """Return the runs whose current step was with a worker that was lost (`lost_at`) or is not `there`."""
    return [run for run in runs.open if run.is_lost(lost_at, there, now)]


def doubtful_runs(
    runs: Runs, lost_at: Mapping[str, float], now: float, spared: Callable[[RunRecord], bool] = lambda run: False
) -> list[RunRecord]:
    """Return the runs whose current step nobody may have: the worker before was lost, maybe before it handed on.

    Or its own worker was lost, and the step before it was reported so shortly after that it may have been reported
    late. Or that report is all that is known of the run, and its worker has not reported that it has it (`doubts`).
    They must be sent (see `Runs.to_redispatch`) to the worker of the step, which recognises a duplicate. `spared` runs
    are left as they are for now.
    """
    found = []
    run: RunRecord | None
    for run in runs.open:
        when = run.doubtful_since(lost_at)
        if when is not None and now >= when + RECOVERY_DELAY and not spared(run):
            run.handled_loss_at = when
            epochs.start_new_epoch(runs, run)
            run.redispatch_reason = "its worker, or the one before it, was lost"
            found.append(run)
    for id in [id for id, (_, since) in runs.doubts.items() if now >= since + RECOVERY_DELAY]:
        del runs.doubts[id]
        if (run := runs.get(id)) and run.state == GOING_ON and not run.redispatch_reason:
            epochs.start_new_epoch(runs, run)
            run.redispatch_reason = "no worker confirmed that it has the step"
            found.append(run)
    return found


def on_lost(runs: Runs, run: RunRecord, workers: Places, now: float, others: int = 0) -> RunRecord | None:
    """Give the lost current step to another worker. Return the run if it was lost too often and has failed.

    `others`: how many steps of other runs were lost with it.
    """
    step = run.current
    assert step is not None
    lost = run.workers_lost[step.position] = run.workers_lost.get(step.position, 0) + 1
    blamed = run.suspected_crashes[step.position] = run.suspected_crashes.get(step.position, 0) + (
        run.queued is not step
    )
    run.queued = None
    if blamed >= MAX_ATTEMPTS or lost >= MAX_LOSSES:
        why, parts = run.reason_at(step, f"was lost: {lost} workers died, or broke their connection, while they had it")
        return endings.on_failed(
            runs, run.id, why, now, step.position, round=run.round, kind=FailureKind.LOST_WORKER, parts=parts
        )
    if lost > 1 or others < SUSPECTS:
        run.isolate_at = step.position
    if workers:
        placement.reassign(runs, run.id, step.position, (step.worker,), workers, now, run.round)
    else:
        epochs.start_new_epoch(runs, run)
    run.current_since = run.handled_loss_at = (
        now  # else the same loss would make it doubtful, if its worker is back already
    )
    run.redispatch_reason = "its worker was lost"
    return None
