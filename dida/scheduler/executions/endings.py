"""Ends runs: with the outcome that a worker has reported, with a failure, or at their deadline."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from dida.base.failure_kinds import FailureKind
from dida.base.timestamps import Timestamp, merge_into
from dida.protocols.wire.chains import Failed
from dida.protocols.wire.messages import FIRST, Epoch
from dida.protocols.wire.records import Assignment, steps
from dida.protocols.wire.runs import DONE, FAILED, GOING_ON
from dida.scheduler.executions import epochs
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.failure import Failure


def on_ended(
    executions: Executions,
    id: str,
    chain: Collection[Assignment],
    after: Mapping[str, int],
    now: float,
    ago: float = 0.0,
    epoch: Epoch = FIRST,
) -> ExecutionRecord | None:
    """Mark a run as successful, and return it. Its last operator finished `ago` seconds ago.

    Return None if the run has already ended, or continues in a newer execution than `epoch`.
    """
    run = executions.reported(id)
    if run.state != GOING_ON or epoch < run.epoch:
        return None
    for each in chain:
        if each.position < len(run.chain):
            executions.confirm(run, each.position)
    run.steps = steps(chain, run.why, run.printed)
    run.after = dict(after)
    return executions.count(executions.end(run, DONE, now, ago))


def on_failure_report(executions: Executions, report: Failed, epoch: Epoch, now: float) -> ExecutionRecord | None:
    """Fail a run as a worker has reported, and return it. `epoch` identifies the execution that reports.

    Return None if the run has already ended, or continues in another attempt or execution.
    """
    run, position = executions[report.run], report.position
    if run.state != GOING_ON or epoch < run.epoch:
        return None
    if report.attempt and position < len(run.chain):
        newer = position in run.confirmed or report.attempt < run.chain[position].attempt
        if report.round < run.round or (report.round == run.round and newer):
            return None
    if report.lost and executions.losses.excuse(run, report.lost):
        epochs.start_new_epoch(executions, run, epoch)
        run.current_since, run.redispatch_reason = now, "it depended on lost updates"
        return None

    run.steps = steps(report.chain, run.why, run.printed) if report.chain else run.executed
    run.failure, run.failed_at = Failure.reported(report), position
    run.lost_updates = {s: n for s, n in report.lost.items() if s in run.since}
    run.after = dict(report.after)
    return executions.count(executions.end(run, FAILED, now, report.ago))


def on_failed(
    executions: Executions, id: str, failure: Failure, now: float, position: int | None = None, final: bool = True
) -> ExecutionRecord | None:
    """Fail a run by the scheduler's own decision, and return it. Return None if it has already ended.

    If `final` is False, `amend` may still correct the failure, and `finalize` later adds the run to the metrics.
    """
    run = executions[id]
    if run.state != GOING_ON:
        return None

    run.steps, run.lost_updates = run.executed, {}
    run.failure, run.failed_at = failure, position
    executions.end(run, FAILED, now, 0.0)
    if final:
        return executions.count(run)
    executions.provisional.add(run)
    return run


def finalize(executions: Executions, run: ExecutionRecord) -> None:
    """Add a run whose failure was provisional to the metrics, with the outcome that it has now."""
    if run in executions.provisional:
        executions.provisional.remove(run)
        executions.count(run)


def amend(
    executions: Executions,
    run: ExecutionRecord,
    reason: str,
    outputs: Mapping[int, tuple[str, str]] | None = None,
    seen: Iterable[Timestamp] = (),
) -> None:
    """Correct a run's failure before any client has seen it. An empty `reason` turns the failure into a success.

    `outputs` has the output and its shape for each step that turned out to have committed, by step position. The last
    of these steps is the furthest that the run got.
    """
    if not reason.startswith(run.reason):  # the parts stay valid if something is only appended
        run.failure = replace(run.failure, reason_parts=None)
    if reason != run.reason:
        run.failure = replace(run.failure, reason=reason, kind="", expected=False)
    if outputs:
        chain = list(run.chain)
        for position, (output, shape) in outputs.items():
            chain[position] = replace(chain[position], output=output, shape=shape)
        run.steps = steps(chain[: max(outputs) + 1], run.why, run.printed)
        run.confirmed = dict.fromkeys(range(len(run.steps)), run.round) | run.confirmed
        run.failed_at = len(run.steps) if reason else None
    for after in seen:
        merge_into(run.after, after)
    if not reason:
        run.state = DONE
        run.epoch = epochs.seal(
            executions, run
        )  # as in the storage: it has a journal there, though no step has told its records
    executions.reweigh(run)


def expire(executions: Executions, now: float, final: bool = True) -> list[ExecutionRecord]:
    """Fail and return the runs that are past their deadline.

    If `final` is False, the failure of a non-durable run is provisional, and `amend` may still correct it.
    """
    late = []
    for run in list(executions.open):
        if run.durable_step and run.redispatch_reason:  # a durable run waits for workers
            run.extend(run.limit, now)
        if now < run.ends:
            continue
        step = run.current or run.chain[-1]
        limit = run.limit
        cause = run.redispatch_reason or ("it was waiting for a free thread" if run.queued is step else "")
        rest = f": {cause}" if cause else ""
        why, parts = run.reason_at(step, f"was not confirmed within the run's {limit:g} s{rest}")
        if run.unassigned:
            why = f"no worker that has all its operators came within {limit:g} s after the scheduler started again"
        if run.unassigned and run.durable_step:
            why = f"no worker that has {step.operator} came within the run's {limit:g} s"
        kind = FailureKind.NO_WORKER if run.unassigned else FailureKind.TIMEOUT
        failure = Failure(why, kind=kind, reason_parts=None if run.unassigned else parts)
        ended = on_failed(executions, run.id, failure, run.ends, step.position, final or bool(run.durable_step))
        late += [ended] if ended else []
    return late
