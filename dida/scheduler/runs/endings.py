"""Ends runs: with the outcome that a worker has reported, with a failure, or at their deadline."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from dida.base.failure_kinds import FailureKind
from dida.base.timestamps import Timestamp, merge_into
from dida.protocols.wire.messages import FIRST, Epoch
from dida.protocols.wire.reasons import ReasonParts
from dida.protocols.wire.records import Assignment, steps
from dida.protocols.wire.runs import DONE, FAILED, GOING_ON
from dida.scheduler.runs import epochs
from dida.scheduler.runs.run_record import RunRecord
from dida.scheduler.runs.runs import Runs


def on_ended(
    runs: Runs,
    id: str,
    chain: Collection[Assignment],
    after: Mapping[str, int],
    now: float,
    ago: float = 0.0,
    epoch: Epoch = FIRST,
) -> RunRecord | None:
    """Mark a run as successful, and return it. Its last operator finished `ago` seconds ago.

    Return None if the run has already ended, or continues in a newer execution than `epoch`.
    """
    run = runs.reported(id)
    if run.state != GOING_ON or epoch < run.epoch:
        return None
    for each in chain:
        if each.position < len(run.chain):
            runs.confirm(run, each.position)
    run.steps = steps(chain, run.why, run.printed)
    run.after = dict(after)
    return runs.count(runs.end(run, DONE, now, ago))


def on_failed(
    runs: Runs,
    id: str,
    reason: str,
    now: float,
    position: int | None = None,
    chain: Collection[Assignment] = (),
    after: Mapping[str, int] | None = None,
    round: int = 0,
    attempt: int = 0,
    ago: float = 0.0,
    lost: Mapping[str, int] | None = None,
    epoch: Epoch | None = None,
    final: bool = True,
    kind: str = "",
    expected: bool = False,
    parts: ReasonParts | None = None,
    traceback: str = "",
) -> RunRecord | None:
    """Fail a run and return it.

    Return None if the run has already ended, or continues in another attempt or execution. `epoch` identifies the
    execution that reports the failure. If `final` is False, `amend` may still correct the failure, and `finalize` later
    adds the run to the metrics.
    """
    run = runs[id]
    if run.state != GOING_ON or (epoch is not None and epoch < run.epoch):
        return None
    if attempt and position is not None and position < len(run.chain):
        newer = position in run.confirmed or attempt < run.chain[position].attempt
        if round < run.round or (round == run.round and newer):
            return None
    if lost and runs.losses.excuse(run, lost):
        epochs.start_new_epoch(runs, run, epoch or FIRST)
        run.current_since, run.redispatch_reason = now, "it depended on lost updates"
        return None

    run.steps = steps(chain, run.why, run.printed) if chain else run.executed
    run.reason, run.failure_kind, run.expected = reason, kind, expected
    run.reason_parts = parts
    run.traceback = traceback
    run.failed_at = position
    run.lost_updates = {s: n for s, n in (lost or {}).items() if s in run.since}
    if after is not None:
        run.after = dict(after)
    runs.end(run, FAILED, now, ago)
    if final:
        return runs.count(run)
    runs.provisional.add(run)
    return run


def finalize(runs: Runs, run: RunRecord) -> None:
    """Add a run whose failure was provisional to the metrics, with the outcome that it has now."""
    if run in runs.provisional:
        runs.provisional.remove(run)
        runs.count(run)


def amend(
    runs: Runs,
    run: RunRecord,
    reason: str,
    outputs: Mapping[int, tuple[str, str]] | None = None,
    seen: Iterable[Timestamp] = (),
) -> None:
    """Correct a run's failure before any client has seen it. An empty `reason` turns the failure into a success.

    `outputs` has the output and its shape for each step that turned out to have committed, by step position. The last
    of these steps is the furthest that the run got.
    """
    if not reason.startswith(run.reason):  # the parts stay valid if something is only appended
        run.reason_parts = None
    if reason != run.reason:
        run.reason, run.failure_kind, run.expected = reason, "", False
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
            runs, run
        )  # as in the storage: it has a journal there, though no step has told its records
    runs.reweigh(run)


def expire(runs: Runs, now: float, final: bool = True) -> list[RunRecord]:
    """Fail and return the runs that are past their deadline.

    If `final` is False, the failure of a non-durable run is provisional, and `amend` may still correct it.
    """
    late = []
    for run in list(runs.open):
        if run.parent and run.redispatch_reason:  # a durable run waits for workers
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
        if run.unassigned and run.parent:
            why = f"no worker that has {step.operator} came within the run's {limit:g} s"
        kind = FailureKind.NO_WORKER if run.unassigned else FailureKind.TIMEOUT
        ended = on_failed(
            runs,
            run.id,
            why,
            run.ends,
            step.position,
            final=final or bool(run.parent),
            kind=kind,
            parts=None if run.unassigned else parts,
        )
        late += [ended] if ended else []
    return late
