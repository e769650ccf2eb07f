"""A run as a scheduler keeps it on disk: what was asked for, how far it got, and how it ended."""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from dida.errors import BadRequest
from dida.protocols.wire import grammar
from dida.protocols.wire.failed_attempts import FailedAttempts
from dida.protocols.wire.messages import FIRST, Epoch, Timestamp
from dida.protocols.wire.reasons import ReasonParts
from dida.protocols.wire.records import Assignment, KnownValue, Step
from dida.protocols.wire.runs import GOING_ON, CallInfo, final_phase
from dida.scheduler.executions.execution_record import FOREVER, Carried, ExecutionRecord
from dida.scheduler.executions.failure import Failure


class KeptRun(Struct, frozen=True, omit_defaults=True):
    """The stored form of an `ExecutionRecord`. Its fields keep their names when those of the record are renamed."""

    id: str
    input: str
    chain: tuple[tuple[str, str], ...]
    """The run's steps, each as a pair of operator name and worker id."""
    start: float
    life: str
    since: Timestamp = {}
    client_id: str = ""
    application: str = ""
    traceparent: str = ""
    state: str = GOING_ON
    ms: float = 0.0
    reason: str = ""
    failed_at: int | None = None
    printed: str = ""
    """What the failed operator has printed."""
    traceback: str = ""
    failure_kind: str = ""
    expected: bool = False
    round: int = 0
    after: Timestamp = {}
    gone: Timestamp = {}
    steps: tuple[Step, ...] = ()
    values: tuple[KnownValue, ...] = ()
    left: float | None = None
    """The seconds that remained of the client's deadline. It is None if the client gave none, or the run has ended."""
    limit: float = 0.0
    done: tuple[Assignment, ...] = ()
    """The steps before the current one."""
    carried: Carried = Carried()
    """What the steps in `done` have passed on to the current step."""
    epoch: Epoch = FIRST
    code: str = ""
    call: CallInfo | None = None
    defaults: tuple[tuple[int, str], ...] = ()
    retried: tuple[int, int, str] | None = None
    failures: int = 0
    tags: dict[str, str] = {}
    reason_parts: ReasonParts | None = None
    untouched: bool = False
    error: tuple[str, str] | None = None
    failed_attempt: int = 0
    failed_attempts: FailedAttempts = ()


def kept(run: ExecutionRecord, now: float = 0.0) -> KeptRun:
    """Return the stored form of a run's current state."""
    asked = KeptRun(
        id=run.id,
        input=run.input,
        chain=tuple((step.operator, step.worker) for step in run.chain),
        start=run.start,
        life=run.incarnation,
        code=run.code,
        call=run.call,
        tags=dict(run.tags),
        defaults=tuple(run.defaults.items()),
        since=run.since,
        client_id=run.client_id,
        application=run.application,
        traceparent=run.traceparent,
        failed_attempts=run.failed_attempts,
    )
    if run.state == GOING_ON:
        position = (run.current or run.chain[-1]).position
        return replace(
            asked,
            left=None if run.flexible else max(0.0, run.ends - now),
            limit=run.limit,
            done=tuple(run.chain[:position]),
            carried=run.carried.get(position - 1, Carried()),
            epoch=run.epoch,
            retried=run.last_retry,
            failures=run.failures,
            round=run.round,
        )
    return replace(
        asked,
        state=run.state,
        ms=run.ms,
        reason=run.reason,
        reason_parts=run.failure.reason_parts,
        failed_at=run.failed_at,
        printed=run.printed.get(run.failed_at, "") if run.failed_at is not None else "",
        traceback=run.failure.traceback,
        failure_kind=run.failure.kind,
        expected=run.failure.expected,
        untouched=run.untouched,
        error=run.failure.error,
        failed_attempt=run.failure.attempt,
        round=run.round,
        after=run.after,
        gone=run.lost_updates,
        steps=tuple(run.steps),
        values=tuple(KnownValue(key, version, value) for (key, version), value in run.values.items()),
    )


def restored(kept: KeptRun, now: float) -> ExecutionRecord:
    """Rebuild an `ExecutionRecord` from its stored form.

    A run that had not ended gets no workers, and waits at its first unfinished step.
    """
    waits = kept.state == GOING_ON
    steps = [(operator, "" if waits else worker) for operator, worker in kept.chain]
    chain = [Assignment(operator, place, worker, "", 0) for place, (operator, worker) in enumerate(steps)]
    return ExecutionRecord(
        id=kept.id,
        input=kept.input,
        chain=[*kept.done, *chain[len(kept.done) :]],
        confirmed=dict.fromkeys(range(len(kept.done)), kept.round),
        carried={len(kept.done) - 1: kept.carried} if kept.done else {},
        epoch=kept.epoch,
        started=now,
        ends=FOREVER if waits and kept.left is None else now + (kept.left or 0.0),
        limit=kept.limit,
        flexible=kept.left is None,
        unassigned=waits,
        since=kept.since,
        after=kept.after,
        lost_updates=kept.gone,
        state=kept.state,
        ms=kept.ms,
        failure=Failure(
            kept.reason,
            traceback=kept.traceback,
            error=kept.error,
            attempt=kept.failed_attempt,
            kind=kept.failure_kind,
            expected=kept.expected,
            reason_parts=kept.reason_parts,
        ),
        failed_at=kept.failed_at,
        untouched=kept.untouched,
        round=kept.round,
        client_id=kept.client_id,
        application=kept.application,
        traceparent=kept.traceparent,
        start=kept.start,
        incarnation=kept.life,
        cancelled=final_phase(kept.state, kept.reason) == "cancelled",  # the stored format has only the reason
        code=kept.code,
        call=kept.call,
        tags=kept.tags,
        defaults=dict(kept.defaults),
        last_retry=kept.retried,
        failures=kept.failures,
        failed_attempts=kept.failed_attempts,
        printed={kept.failed_at: kept.printed} if kept.failed_at is not None and kept.printed else {},
        steps=list(kept.steps),
        values={(each.key, each.version): each.value for each in kept.values},
    )


def encoded(kept: KeptRun) -> str:
    """Return a run as JSON."""
    return grammar.encode_object(kept).decode()


def decoded(text: str) -> KeptRun:
    """Parse the JSON that `encoded` has written. Raises BadRequest if it is not a valid run."""
    try:
        fields = msgspec.json.decode(text)
    except ValueError as problem:
        raise BadRequest(f"no run: {problem}") from None
    return grammar.structure(fields, KeptRun)
