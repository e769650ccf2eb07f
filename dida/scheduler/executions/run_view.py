"""What clients see of a run, plain or durable, and the replies that show it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar, NamedTuple

from msgspec import Struct, field, to_builtins

from dida import errors
from dida.base.arguments import arguments_in
from dida.base.masking import masked_to_fit
from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.errors import DidaError
from dida.functions.warnings import MAX_WARNINGS
from dida.protocols.wire.failed_attempts import FailedAttempts
from dida.protocols.wire.hidden_errors import HIDDEN, hide_reason, hide_traceback
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.reasons import ReasonParts
from dida.protocols.wire.records import Assignment, Step
from dida.protocols.wire.runs import DONE, FAILED, GOING_ON, CallInfo, shown_tags
from dida.protocols.wire.sensitive import without_messages
from dida.scheduler.executions.causes import Cause, cause_of
from dida.scheduler.executions.execution_record import MAX_SHOWN, ExecutionRecord, cut
from dida.scheduler.executions.pools import NO_FREE_PROCESS

MAX_OPERATORS_SHOWN = 10
"""The most operators of a chain in a list of runs."""
MAX_NAME = 200
"""The most characters of the first operator's name in a list of runs, which is enough for any task."""
MAX_REASON = 500
"""The most characters of a failure's reason in a list of runs."""
NO_CALL = CallInfo()


class Lineage(NamedTuple):
    """A durable run's ancestry, which determines its position in a trace."""

    root: str
    """The run id of the outermost flow, or the run's own id if no flow called it."""
    retried: bool = False
    caller: tuple[str, float, int] | None = None
    """The run id, `began` time and step position of the flow that called it."""


class Durable(Struct, frozen=True, omit_defaults=True):
    """The extra fields that replies have for durable runs."""

    phase: str
    queue: str
    queue_key: str = ""
    priority: int = 0
    schedule: str = ""
    waiting_for: str = ""
    claim_holder: str = field(default="", name="turn_holder")
    """The id of the run that this run is waiting behind, which has exclusive use of a contended storage record."""
    flow: bool = False
    parent: str = ""
    failed_compensations: list[str] = []
    signals: list[object] = []
    reason: str = ""
    """Why the workflow is parked (unable to replay) or compensating (undoing its calls)."""
    reason_parts: ReasonParts | None = None
    warnings: tuple[str, ...] = ()
    unique: str = ""
    batch: int = 0
    compensated: bool = False
    """True if the run has ended and all its undo calls have succeeded. It can then never be retried."""
    stage: str = ""
    """A more precise status than `phase`, or an empty string.

    `scheduled` means that the run is queued but not due yet. `waiting` means that its phase is running, but nothing in
    it is executing.
    """
    in_backoff: bool = False
    """True while the run waits in the scheduler for the backoff delay before a retry."""
    build: str = ""
    """The build (worker image version) that last advanced the run's flow."""
    earlier_codes: tuple[str, ...] = ()
    """The other versions of the code that the run has left by an upgrade or a retry."""
    ignored: bool = False
    """True if it is done because its task has raised Celery's `Ignore`."""
    own_failure: bool = False
    """True if this run is a failed undo call (compensation), but its outermost workflow has not failed.

    Such a run is listed and retried separately from the workflow.
    """
    purpose: str = ""
    """The kind of cleanup that this unfinished run performs or is a part of, or an empty string.

    `COMPENSATION` undoes a workflow's call. `EPILOGUE` reacts to another run's failure or cancellation.
    """
    cancel_pending: bool = False
    """True if the workflow has been cancelled, but its code has not yet run on a worker to see that."""


class StepContext(Struct, frozen=True, omit_defaults=True):
    """What `dida debug` needs, besides the input, to call a failed step as its worker did."""

    form: str = ""
    defaults: str = ""
    scheduled: float = 0.0
    shape: str = ""
    previous_shape: str = ""
    """The shape of the previous step's output."""


class RunFailure(NamedTuple):
    """Why a run has failed. The `position` is None if no step is to blame."""

    reason: str
    position: int | None
    printed: str
    traceback: str
    error: tuple[str, str] | None
    attempt: int
    kind: str = ""
    expected: bool = False
    reason_parts: ReasonParts | None = None


class RunView(Struct, frozen=True):
    """A snapshot of a run, as clients see it. An ended run shows as running until its end is stored."""

    id: str
    start: float
    """When the run was accepted, in seconds since 1970. A durable run leaves its queue at `began`."""
    state: str = GOING_ON
    phase: str = ""
    input: str = ""
    chain: Sequence[Assignment] = ()
    steps: Sequence[Step] = ()
    """The steps that have finished."""
    ms: float = 0.0
    after: Timestamp = {}
    client_id: str = ""
    application: str = ""
    traceparent: str = ""
    code: str = ""
    execution: ExecutionRecord | None = None
    """The plain run, or the current step of a durable one."""
    current: Assignment | None = None
    failure: RunFailure | None = None
    durable: Durable | None = None
    began: float = 0.0
    """When a durable run last left its queue, in seconds since 1970; 0 if it has not."""
    lineage: Lineage | None = None
    tags: Mapping[str, str] = {}
    retry_problem: str = ""
    """Why this failed durable run cannot be retried now, even from scratch.

    It is empty for a run that a workflow has started, and for temporary obstacles such as a full backlog.
    """
    last_error: str = ""
    """The error of a durable step's last attempt, while the step waits in the scheduler for its next attempt."""
    call: CallInfo = NO_CALL
    step_context: StepContext | None = None
    ended: float = 0.0
    """When it ended, in seconds since 1970; 0 if it has not."""
    has_sensitive_error: bool = False
    """True if the run's error message may quote an error from a call that is marked as sensitive."""
    failed_attempts: FailedAttempts = ()
    READS: ClassVar[tuple[str, ...]] = ("read", "refused", "stale")
    """The kinds of access that do not change a record."""

    @classmethod
    def of(cls, run: ExecutionRecord) -> RunView:
        """Return the view of a plain run."""
        state, failure = GOING_ON if run.unsaved else run.state, None
        context = None
        if state == FAILED:
            call = run.call or NO_CALL
            position = run.failed_at or 0
            previous_shape = run.steps[position - 1].shape if 0 < position <= len(run.steps) else ""
            defaults = run.defaults.get(position, "")
            context = StepContext(call.form, defaults, shape=call.shape, previous_shape=previous_shape)
            printed = "" if run.failed_at is None else run.printed.get(run.failed_at, "")
            failure = RunFailure(
                run.reason,
                run.failed_at,
                printed,
                run.traceback,
                run.error,
                run.failed_attempt,
                run.failure_kind,
                run.expected,
                run.reason_parts,
            )
        return cls(
            run.id,
            run.start,
            state,
            run.phase,
            run.input,
            run.chain,
            run.executed,
            run.ms,
            run.after,
            run.client_id,
            run.application,
            run.traceparent,
            run.code,
            run,
            run.current if state == GOING_ON else None,
            failure,
            tags=shown_tags(run.tags, run.call),
            step_context=context,
            failed_attempts=run.failed_attempts,
            call=run.call or NO_CALL,
            ended=0.0 if state == GOING_ON else run.start + run.ms / 1000,
        )

    @property
    def versions(self) -> tuple[str, ...]:
        """The run's version of the code, if it is deployed, and those that it has left."""
        earlier = self.durable.earlier_codes if self.durable else ()
        return (self.code, *earlier) if self.code else earlier

    @property
    def failed_step(self) -> Assignment | None:
        """The step at which the run failed, if any."""
        return None if self.failure is None or self.failure.position is None else self.chain[self.failure.position]

    @property
    def is_part_of_flow(self) -> bool:
        """True if a workflow has started this run, as a call or to undo a call.

        Listings usually leave such a run out, unless they search by queue, operator or tags. The result is False for a
        failed undo call that is listed separately (`Durable.own_failure`).
        """
        return self.durable is not None and bool(self.durable.parent) and not self.durable.own_failure

    @property
    def hides_errors(self) -> bool:
        """True if the run's error messages are sensitive. Reading them then requires the `runner` role."""
        return self.call.sensitive or self.has_sensitive_error

    @property
    def shown_failure(self) -> RunFailure | None:
        """The run's failure, with sensitive messages hidden."""
        failure = self.failure
        if failure is None or not self.hides_errors:
            return failure
        error = failure.error and (failure.error[0], HIDDEN)
        return failure._replace(
            reason=hide_reason(failure.reason), traceback=hide_traceback(failure.traceback), error=error
        )

    @property
    def cause(self) -> Cause | None:
        """The `Cause` that groups a failed run with similar failures. Other runs, even cancelled ones, have None."""
        failure = self.shown_failure if self.phase == FAILED else None
        if failure is None:
            return None
        step = self.failed_step
        return cause_of(step.operator if step else "", failure.reason, failure.traceback, failure.kind)

    @property
    def is_expected(self) -> bool:
        """True if it has failed with an expected error."""
        return self.failure is not None and self.failure.expected and self.phase == FAILED

    def wrote(self, key: str) -> list[Version]:
        """Return the versions of the record `key` that the run is known to have written."""
        touches = (touch for step in self.steps for touch in step.records if touch.key == key)
        return [touch.version for touch in touches if touch.how not in self.READS]


def _step(step: Step) -> dict[str, object]:
    fields = {
        "operator": step.operator,
        "worker": step.worker,
        "output": step.output,
        "ms": step.ms,
        "start": step.start,
        "attempt": step.attempt,
        "why": step.why,
        "records": step.records,
    }
    return fields | {"printed": step.printed} if step.printed else fields


def _optional(run: RunView) -> Mapping[str, object]:
    """Return the reply fields that only some runs have."""
    last_error, next_attempt, cause = run.last_error, 0.0, run.cause
    if run.state == GOING_ON and (it := run.execution) and it.last_retry and it.last_retry[0] not in it.confirmed:
        last_error, next_attempt = it.last_retry[2], it.next_attempt
    optional = (
        ("id", run.client_id),
        ("application", run.application),
        ("traceparent", run.traceparent),
        ("code", run.code),
        ("last_error", last_error),
        ("next_attempt", next_attempt),
        ("reason_parts", run.failure and to_builtins(run.failure.reason_parts)),
        ("sent_by", run.call.sent_by),
        ("cause", cause and cause.id),
        ("tags", run.tags),
        ("expected", run.is_expected),
    )
    fields: dict[str, object] = {field_name: value for field_name, value in optional if value}
    if run.call.sensitive:
        fields["sensitive"] = True
    elif run.has_sensitive_error:
        fields["sensitive_error"] = True
    return fields | {"durable": True, **to_builtins(run.durable)} if run.durable else fields


def summary_as_arguments(text: str) -> str:
    """Format a `CallInfo.summary` as an argument list, by putting it in parentheses.

    Clients of release 0.4 send no other displayable form of the arguments.
    """
    return text if not text or text.startswith("(") else f"({text})"


def _task_arguments(run: RunView) -> str:
    """Return the arguments that a run's sender has supplied for display, or an empty string.

    Tasks from a framework such as Celery have them, because their input is the framework's raw message.
    """
    return run.call.arguments or summary_as_arguments(run.call.summary)


def summary(run: RunView) -> dict[str, object]:
    """Return a run as `runs` lists it: short, however long its input and chain are."""
    input, arguments = HIDDEN, HIDDEN
    if not run.call.sensitive:
        input = run.call.summary or run.input
        arguments = _task_arguments(run) or arguments_in(run.input, run.call.form)
    steps = run.chain[:MAX_OPERATORS_SHOWN]
    fields = {
        "run": run.id,
        "state": run.state,
        "phase": run.phase,
        "input": cut(masked_to_fit(input, MAX_SHOWN), MAX_SHOWN),
        **({"arguments": cut(masked_to_fit(arguments, MAX_SHOWN), MAX_SHOWN)} if arguments else {}),
        "operators": [cut(each.operator, MAX_SHOWN if each.position else MAX_NAME) for each in steps],
        "size": len(run.chain),
        "start": run.start,
        "ms": run.ms,
        **({"began": run.began} if run.began and run.state == GOING_ON else {}),
        **({"reason": cut(run.failure.reason, MAX_REASON)} if run.failure else {}),
        **_optional(run),
    }
    return without_messages(fields) if run.hides_errors else fields


def brief(run: RunView) -> dict[str, object]:
    """Return a run's entry in the reply to a `changes` request.

    The entry has the run's summary, its last steps, and the step that is running or has failed.
    """
    steps = [[it.worker, it.start, it.ms, cut(it.operator, MAX_SHOWN)] for it in run.steps[-MAX_OPERATORS_SHOWN:]]
    at = run.failed_step or run.current
    return summary(run) | {"steps": steps, **({"at": [at.position, at.worker]} if at else {})}


def _failed_attempts(run: RunView) -> list[dict[str, object]]:
    """Return a run's earlier attempts. Sensitive messages are hidden for all roles, since older gateways would not."""
    attempts = [to_builtins(each) for each in run.failed_attempts]
    return [each | {"error": hide_reason(each["error"])} for each in attempts] if run.hides_errors else attempts


def outcome(run: RunView, detail: bool = False) -> dict[str, object]:
    """Return the JSON object of a `result` reply. `detail` adds further fields, such as the start and record values."""
    execution, failure = run.execution, run.failure
    plain = None if run.durable else execution
    fields: dict[str, object] = {
        "run": run.id,
        "input": run.input,
        "steps": [_step(step) for step in run.steps],
        "ms": run.ms,
        "after": run.after,
        "rounds": plain.round if plain else 0,
        **_optional(run),
    }
    if run.steps and run.steps[-1].shape and run.state == DONE:
        fields["output_shape"] = run.steps[-1].shape
    if arguments := _task_arguments(run):
        fields["arguments"] = arguments
    if warnings := [
        *(run.durable.warnings if run.durable else ()),
        *(it for step in run.steps for it in step.warnings),
    ]:
        fields["warnings"] = list(dict.fromkeys(warnings))[:MAX_WARNINGS]
    if run.failed_attempts:
        fields["failed_attempts"] = _failed_attempts(run)
    if detail:
        fields |= {"start": run.start, "phase": run.phase}
        if run.call.form or run.call.shape:
            fields["input_form"] = [run.call.form, run.call.shape]
        if context := to_builtins(run.step_context):
            fields["step_context"] = context
        if run.retry_problem:
            fields["retry_problem"] = run.retry_problem
        if run.began:
            fields["began"] = run.began
        if failure and failure.attempt:
            fields["attempt"] = failure.attempt
        if run.state != DONE:
            fields["remaining"] = [step.operator for step in run.chain[len(run.steps) :]]
        if plain and plain.values:
            fields["values"] = [[key, version, value] for (key, version), value in plain.values.items()]
    if (
        run.current
        and execution
        and execution.reported_progress
        and execution.reported_progress[0] not in execution.confirmed
    ):
        fields["progress"] = {"done": execution.reported_progress[1], "total": execution.reported_progress[2]}
    if plain and plain.lost_updates:
        fields["lost"] = plain.lost_updates
    if failure and (failed := run.failed_step):
        fields |= {"position": failed.position, "operator": failed.operator, "worker": failed.worker}
        fields |= {name: text for name in ("printed", "traceback") if (text := getattr(failure, name))}
    return fields


def result(run: RunView, detail: bool = False) -> Ok:
    """Return the reply to `result` for a run that has ended."""
    text = run.failure.reason if run.failure else run.steps[-1].output if run.steps else ""
    return Ok((run.state, text), outcome(run, detail))


def still_running(run: RunView, detail: bool, now: float) -> DidaError:
    """Return the reply to `result` for an open run. With `detail` it has the steps so far."""
    step, execution = run.current, run.execution
    at = f", at {step.operator} at position {step.position}" if step is not None else ""
    at += f" on {step.worker}" if step is not None and step.worker else ""  # unknown after a restart
    at += f", waiting for {run.durable.waiting_for}" if run.durable and run.durable.waiting_for else ""
    text = f"run {run.id} is still running{at}: ask again, or use a longer timeout"
    if not detail:
        return DidaError(errors.TIMED_OUT, text)
    fields = {"state": GOING_ON, **outcome(run, detail=True)}
    if step and step.worker and execution and not execution.unassigned and run.phase in ("queued", "running"):
        fields["current"] = {
            "position": step.position,
            "operator": step.operator,
            "worker": step.worker,
            "attempt": max(step.attempt, execution.retry_at(0 if run.durable else step.position)[0]),
            "ms": round(max(0.0, now - execution.current_since) * 1000, 3),
        }
        if execution.wait and execution.wait.runs and not execution.wait.is_assumed:
            fields["awaits"] = list(execution.wait.runs)
    if (
        execution
        and not run.durable
        and ((unsent := execution.unassigned or execution.redispatch_reason) or run.phase == "queued")
    ):
        fields["waiting_for"] = "a worker" if unsent else "a free thread"
        if unsent == NO_FREE_PROCESS:
            fields["waiting_for"] = "a free process of a worker"
    return DidaError(errors.TIMED_OUT, text, object=fields)
