"""The state of one execution: a plain run, or one step of a durable run.

Clients see `dida.scheduler.executions.run_view`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.protocols.wire.chains import (
    LATE_REPORT_WINDOW,
    RECOVERY_DELAY,
    Completed,
    DurableStep,
    Execute,
    Postponement,
    RunWait,
)
from dida.protocols.wire.failed_attempts import FailedAttempts, stored_size
from dida.protocols.wire.messages import FIRST, Epoch
from dida.protocols.wire.reasons import ReasonParts, step_parts
from dida.protocols.wire.records import Assignment, KnownValue, Step, steps
from dida.protocols.wire.results import PutResult
from dida.protocols.wire.runs import DONE, FAILED, GOING_ON, CallInfo
from dida.scheduler.executions.failure import NO_FAILURE, Failure
from dida.scheduler.executions.reservations import UNRESERVED

FOREVER = float("inf")
REPORT_DELAY = 0.2
"""The seconds for which a worker's report may be in flight."""
MAX_SHOWN = 80
"""The most characters of an input or an operator's name in the list of all runs."""
MAX_VALUES = 50
"""The most record values that are retained for one run, for display."""


class Carried(NamedTuple):
    """The state that one step hands to the next in an `Execute` request.

    It excludes the list of steps. `Execute` documents the fields.
    """

    number: int = 0
    bytes: int = 0
    kept: tuple[Any, ...] = ()
    known: tuple[KnownValue, ...] = ()

    @classmethod
    def from_message(cls, message: Execute | Completed) -> Carried:
        """Return what a message carries."""
        return cls(message.number, message.bytes, message.kept, message.known)


class ExecutionRecord(Struct, eq=False, weakref=True):
    """A plain run, or a step of a durable run if it has a `durable_step`."""

    id: str
    input: str
    chain: list[Assignment]
    started: float
    """The time at which the run started. Unless a field says otherwise, times are on the monotonic clock."""
    ends: float
    """The time of the run's deadline."""
    since: Timestamp
    """The vector timestamp of the storage updates that the client had seen when it submitted the run.

    For a step of a durable run, it is the ledger's timestamp when the step was launched.
    """
    after: Timestamp
    lost_updates: Timestamp = {}
    """The updates in `since` that were lost with a storage node.

    This is set only if that loss failed the run.
    """
    state: str = GOING_ON
    ms: float = 0.0
    failure: Failure = NO_FAILURE
    """Why the run has failed. Its step's worker and printed text are in `chain` and `printed`."""
    failed_at: int | None = None
    round: int = 0
    """The number of times that the run has gone back to an earlier step because updates were lost."""
    confirmed: dict[int, int] = {}
    """The steps that are known to have been executed.

    Each step's position maps to the run's `round` (its number of rewinds) at that time.
    """
    workers_lost: dict[int, int] = {}
    """For each step, the number of workers that were lost while they had it."""
    suspected_crashes: dict[int, int] = {}
    """For each step, the number of workers that were lost while it may have been running."""
    limit: float = 0.0
    """The seconds that the run may take without extensions. It is 0 until that is known."""
    flexible: bool = True
    """True if the run has the scheduler's default time limit, which workers may extend.

    See `dida.worker.core.budget`.
    """
    is_overdue: bool = False
    """True if this is a step of a durable run, and its default deadline has passed.

    `ends` is then the time at which the scheduler stops waiting for the step's worker.
    """
    queued: Assignment | None = None
    """The step that was waiting for a thread when its worker last reported."""
    lingering: Assignment | None = None
    """The attempt that had timed out, but was still running, when its worker last reported."""
    wait: RunWait | None = None
    """Describes the other runs that the current step is waiting for, if any."""
    reported_progress: tuple[int, float, float | None] | None = None
    """The position of the step that last called `ctx.progress`, followed by the arguments of that call."""
    last_retry: tuple[int, int, str] | None = None
    """The position of the step that was last retried, the number of its new attempt, and the previous error."""
    next_attempt: float = 0.0
    """The Unix time of that attempt, if its worker was waiting for it."""
    failures: int = 0
    """How many attempts of the last retried step (`last_retry`) count against its retry limit."""
    failed_attempts: FailedAttempts = ()
    """The earlier attempts that have failed. A durable step has only those that its job does not have yet."""
    call: CallInfo | None = None
    defaults: dict[int, str] = {}
    """For each step, the default values that were generated for its input."""
    client: str = ""
    """The client's session, if the client has named one."""
    client_id: str = ""
    """The id that the client chose for the run."""
    application: str = ""
    """The application's name, as given by the client."""
    tags: Mapping[str, str] = {}
    traceparent: str = ""
    """The W3C context of the client's trace."""
    start: float = 0.0
    """The run's start as it is shown to users, in seconds since 1970."""
    incarnation: str = ""
    """The id of the scheduler incarnation that started the run. Every restart begins a new incarnation.

    For a step of a durable run, it is this scheduler's id, even if the step was taken over.
    """
    adopted: bool = False
    """True if this scheduler has taken the run over from a worker's report, instead of starting it."""
    isolate_at: int | None = None
    """The position of the step that may have killed a worker."""
    epoch: Epoch = FIRST
    """Identifies the run's newest known execution.

    Workers' reports from older executions normally do not count. See `continued_epochs` for an exception.
    """
    sealed: bool = False
    """True if this scheduler is sure that no other execution of the run can supersede the current one."""
    continued_epochs: dict[Epoch, int] = {}
    """The run's earlier executions whose work the current one continues.

    Each execution's id (epoch) maps to the step position at which the current execution took over. Their late reports
    still count for the steps before that position.
    """
    carried: dict[int, Carried] = {}
    """For each step position, the state that the step passes on to the next step."""
    current_since: float = 0.0
    """The time at which the current step became the current one, as far as it is known here."""
    handled_loss_at: float = 0.0
    """Worker losses up to this time are ignored when deciding whether the current step has reached its worker.

    It is usually when this scheduler last sent the step, or the time of the last loss that it has handled.
    """
    redispatch_reason: str = ""
    """Why the scheduler still has to send, or resend, the current step to a worker. It is empty if there is no need."""
    why: dict[int, str] = {}
    """For each step, the reason why its worker was chosen."""
    printed: dict[int, str] = {}
    """For each step, what its operator has printed."""
    active_worker: str = ""
    """The worker whose load includes the current step, according to the scheduling policy."""
    steps: list[Step] = []
    values: dict[tuple[str, Version], str] = {}
    """The beginnings of the record values that the run has read or written, by key and version, for display.

    It has only those that workers have reported.
    """
    awaits_better_worker: bool = False
    """True while a retry waits for a better worker, because its operator is failing on all free workers."""
    unassigned: bool = False
    """True while the run has no workers, as after a restart of the scheduler.

    The run is started again, unless a worker reports that it still has the run.
    """
    unsaved: bool = False
    """True while the run has ended, but its outcome is not final or not saved to disk yet.

    Until then, nobody may be told of the end.
    """
    durable_step: DurableStep | None = None
    code: str = ""
    """The version of the deployed code that the run is pinned to."""
    label: str = UNRESERVED
    """The labels that a worker needs for the run's queue.

    A plain run needs a worker that is not reserved for particular queues.
    """
    build: str | None = None
    """The worker image version that the run prefers, if a workflow has called the run."""
    stopped: bool = False
    """True if a step has stopped the run early, so that the remaining steps are skipped."""
    untouched: bool = False
    """True if the run's failed step is known to have changed no storage record."""
    flow_commands: dict[str, Any] | None = None
    """The next commands of the workflow that called this step, if the worker sent them with the step's result."""
    result: PutResult | None = None
    """The task's result for a framework such as Celery, if the worker has sent one."""
    ended_in: Epoch = FIRST
    """Identifies the execution that reported the run's success.

    It can differ from `epoch`, because verifying that report increases `epoch`.
    """
    awaited: dict[str, Version | None] = {}
    """The storage records that an atomic step waits for, after it raised `dida.Wait` or met a conflict.

    Each key maps to the version that the step had read. After a conflict, it maps to `dida.base.conflicts.OUTDATED`.
    """
    postponement: Postponement | None = None
    """A worker's request to delay the step's next attempt.

    The step then waits in the scheduler's table of durable runs, instead of on the worker.
    """
    next_attempt_at: float = 0.0
    """When the step's delayed next attempt is due (see `postponement`)."""
    cancelled: bool = False
    unresumable: bool = False
    """True if the step failed because it could not resume from the recorded results of its earlier storage calls."""
    _first_open: int = 0
    """All steps before this position are confirmed."""

    @property
    def public_id(self) -> str:
        """The id of the run as its users know it."""
        return self.durable_step.run if self.durable_step else self.id

    @property
    def reason(self) -> str:
        """Why the run has failed, or an empty string."""
        return self.failure.reason

    @property
    def bytes(self) -> int:
        """The approximate memory that the run's outcome takes, in bytes."""
        size = len(self.input) + len(self.client_id) + len(self.application)
        size += len(self.failure.reason) + len(self.failure.traceback)
        for step in self.steps:
            size += len(step.output) + len(step.shape) + len(step.why) + 300 + 300 * len(step.records)
        for text in self.printed.values():
            size += len(text)
        if self.failed_attempts:
            size += stored_size(self.failed_attempts)
        return size + 300 * len(self.tags) + 200 * len(self.values) + 1000 + 600 * len(self.chain)

    def matches(self, input: str, operators: Sequence[str], application: str) -> bool:
        """Return True if the run has this input, these operators and this application."""
        same = (self.input, self.application, len(self.chain)) == (input, application, len(operators))
        return same and all(step.operator == name for step, name in zip(self.chain, operators, strict=True))

    @property
    def updated(self) -> bool:
        """True if the run may have updated a storage record.

        A failed run always counts, because not all of its storage accesses are known.
        """
        return (
            self.state != DONE
            or self.epoch > FIRST
            or any(touch.how != "read" for step in self.steps for touch in step.records)
        )

    def keep_values(self, known: Iterable[KnownValue]) -> None:
        """Store the first characters of record values that the run has read or written, for display."""
        for each in known:
            if len(self.values) < MAX_VALUES:
                self.values[each.key, each.version] = cut(each.value, MAX_SHOWN)

    @property
    def executed(self) -> list[Step]:
        """The steps that have ended, as far as it is known here."""
        confirmed = (step for step in self.chain if step.position in self.confirmed)
        return self.steps or steps(confirmed, self.why, self.printed)

    @property
    def phase(self) -> str:
        """The run's state in more detail, as clients see it."""
        if self.state == GOING_ON or self.unsaved:
            return (
                "queued" if self.unassigned or (self.queued is not None and self.queued is self.current) else "running"
            )
        return "cancelled" if self.cancelled and self.state == FAILED else self.state

    @property
    def current(self) -> Assignment | None:
        """The first step that is not known to have been executed, or None if there is none."""
        while self._first_open in self.confirmed:
            self._first_open += 1
        return self.chain[self._first_open] if self._first_open < len(self.chain) else None

    def reason_at(self, step: Assignment, error: str) -> tuple[str, ReasonParts]:
        """Build a failure message: the step's operator, position and worker, followed by `error`.

        Return the message and its `ReasonParts`.
        """
        position = self.durable_step.position if self.durable_step else step.position
        subject = f"{step.operator} at position {position} on {step.worker} "
        return subject + error, step_parts(len(subject), step.operator, step.worker)

    def retry_at(self, position: int) -> tuple[int, int]:
        """Return a step's latest reported attempt number, and its number of failed attempts.

        Both are 0 unless this is the step that was last retried.
        """
        return (self.last_retry[1], self.failures) if self.last_retry and self.last_retry[0] == position else (0, 0)

    def reopen(self, position: int) -> bool:
        """Mark a step as not executed. Return True if it was confirmed."""
        self._first_open = min(self._first_open, position)
        return self.confirmed.pop(position, None) is not None

    def extend(self, left: float, now: float) -> None:
        """Extend the run's deadline, if necessary, so that `left` seconds and a margin remain.

        Only the scheduler's default deadline can be extended (`flexible`).
        """
        if self.flexible and (ends := now + left + RECOVERY_DELAY) > self.ends:
            self.ends, self.is_overdue = ends, False

    def current_step_ms(self, now: float) -> float:
        """Return how many milliseconds the run's final step took. Call this right after the run has ended.

        Time that the step spent on an earlier worker is not counted.
        """
        return min(self.ms, 1000 * (now - self.current_since))

    def is_lost(self, lost_at: Mapping[str, float], there: Collection[str], now: float) -> bool:
        """Return True if the current step was lost with its worker, and the recovery delay has passed.

        The step is lost if its worker was lost while it had the step. It is also lost if its worker is not in `there`,
        the workers that are still present.
        """
        step = self.current
        if step is None or self.redispatch_reason or self.unassigned:
            return False
        when = lost_at.get(step.worker)
        if when is not None and self.current_since <= when + REPORT_DELAY:
            return now >= max(when, self.current_since) + RECOVERY_DELAY
        return step.worker not in there and now >= self.current_since + 2 * RECOVERY_DELAY

    def doubtful_since(self, lost_at: Mapping[str, float]) -> float | None:
        """Return when a worker was lost, if that may have kept the current step from being delivered.

        Only the workers of the current and the previous step matter. Return None if there is no such loss.
        """
        step = self.current
        if step is None or self.redispatch_reason or self.unassigned:
            return None
        near = self.chain[max(0, step.position - 1) : step.position + 1]
        when = max((lost_at[each.worker] for each in near if each.worker in lost_at), default=self.handled_loss_at)
        if self.sealed and not self.adopted and self.started > when + REPORT_DELAY:  # all of it happened after the loss
            return None
        return when if when > self.handled_loss_at and when >= self.current_since - LATE_REPORT_WINDOW else None


def cut(text: str, most: int) -> str:
    """Shorten a text to `most` characters, ending it with an ellipsis if anything was removed."""
    return text if len(text) <= most else text[: most - 1] + "…"
