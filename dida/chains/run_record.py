"""The state of one execution: a plain run, or one step of a durable run. Clients see `dida.chains.run_view`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from attrs import define, field

from dida.chains.messages import Completed, Execute, Parent, Postponement
from dida.chains.records import Assignment, KnownValue, Step, steps
from dida.timestamps import Timestamp
from dida.versions import Version
from dida.wire.messages import FIRST, Epoch
from dida.wire.runs import DONE, FAILED, GOING_ON, CallInfo

FOREVER = float("inf")
SLACK = 0.2
"""Time that a worker's report may be in flight, in seconds."""
DOUBT = 5.0
"""Time for which the reports of a lost worker may come late, in seconds."""
GRACE = 1.0
"""Time after the loss of a worker until its steps are executed by others, in seconds."""
MAX_SHOWN = 80
"""The most characters of an input or an operator's name in the list of all runs."""
MAX_VALUES = 50
"""The most values of a run that are kept to be shown."""


class Carried(NamedTuple):
    """What a request carries from step to step beside its chain; `Execute` says what each is."""

    number: int = 0
    bytes: int = 0
    kept: tuple[Any, ...] = ()
    known: tuple[KnownValue, ...] = ()

    @classmethod
    def by(cls, message: Execute | Completed) -> Carried:
        """Return what a message carries."""
        return cls(message.number, message.bytes, message.kept, message.known)


@define(eq=False)
class RunRecord:
    """A plain run, or a step of a durable run if it has a `parent`."""

    id: str
    input: str
    chain: list[Assignment]
    started: float
    """Its start, on the clock of `now`."""
    ends: float
    """Its deadline."""
    since: Timestamp
    """What the client had seen."""
    after: Timestamp
    gone: Timestamp = field(factory=dict)
    """The part of `since` that was lost with a storage node, and of which the run has failed."""
    state: str = GOING_ON
    ms: float = 0.0
    reason: str = ""
    failed_at: int | None = None
    round: int = 0
    """How often it went back because updates were lost."""
    confirmed: dict[int, int] = field(factory=dict)
    """Position to round, of the steps that are known to be executed."""
    lost: dict[int, int] = field(factory=dict)
    """Position to how often a worker was lost with the step."""
    blamed: dict[int, int] = field(factory=dict)
    """Position to how many of those workers may have been running it."""
    limit: float = 0.0
    """Its whole time in seconds, without extensions; 0 until it is known."""
    flexible: bool = True
    """True if that is the scheduler's default, which workers extend (`dida.chains.worker.budget`)."""
    queued: Assignment | None = None
    """The step that was waiting for a thread when its worker last reported."""
    reported: tuple[int, float, float | None] | None = None
    """The progress that an operator has last reported: position, done, total."""
    retried: tuple[int, int, str] | None = None
    """The retry that a worker has last reported: position, attempt, and the previous attempt's error."""
    failures: int = 0
    """How many attempts at that step have failed."""
    call: CallInfo | None = None
    defaults: dict[int, str] = field(factory=dict)
    """Position to the defaults that were generated for the step's input."""
    client: str = ""
    """The session of its client, if that has named it."""
    client_id: str = ""
    """The id that its client gave it."""
    application: str = ""
    """The name that its client gave the application."""
    tags: Mapping[str, str] = field(factory=dict)
    traceparent: str = ""
    """Of the client's trace."""
    start: float = 0.0
    """Its start in seconds since 1970 on the scheduler's clock, for people."""
    incarnation: str = ""
    """The incarnation of the scheduler that started it."""
    adopted: bool = False
    """True if another incarnation of the scheduler has started it."""
    isolate_at: int | None = None
    """The position of the step that may have killed a worker."""
    epoch: Epoch = FIRST
    """The newest execution that is known here; only its reports count."""
    sealed: bool = False
    """True if no execution can supersede the newest one that is known here."""
    follows: dict[Epoch, int] = field(factory=dict)
    """The epochs that it continues, each to the position: reports of the steps before may come late."""
    carried: dict[int, Carried] = field(factory=dict)
    """Position to what the request carries on after the step."""
    progress: float = 0.0
    """The time at which the current step became the current one, as far as it is known here."""
    resent: float = 0.0
    """The time at which the worker was lost that had to forward the current step; the scheduler has sent it since."""
    redispatch_reason: str = ""
    """The reason why no worker has taken the current step so far, if the scheduler must send it."""
    why: dict[int, str] = field(factory=dict)
    """Position to the reason for the worker."""
    printed: dict[int, str] = field(factory=dict)
    """Position to what its operator has printed."""
    traceback: str = ""
    """Of what the operator has raised by which it failed."""
    turn: str = ""
    """The worker at which the policy counts the current step as being executed."""
    steps: list[Step] = field(factory=list)
    values: dict[tuple[str, Version], str] = field(factory=dict)
    """The beginnings of values that it has read or written, as far as they have travelled with it."""
    waits: bool = False
    """True while it is known from the disk alone: it is started again if no worker reports it."""
    unsaved: bool = False
    """True while its end is not on disk yet: until then nobody may hear of it."""
    parent: Parent | None = None
    code: str = ""
    """The deployment that it is pinned to."""
    stopped: bool = False
    """True if an operator ended it early."""
    error: tuple[str, str] | None = None
    """The type's name and the message of the exception that failed it."""
    untouched: bool = False
    """True if its failed step is known to have changed no record."""
    turned: dict[str, Any] | None = None
    """The next commands of its flow, if it is an inline step whose worker has sent them."""
    ended_in: Epoch = FIRST
    """The execution that has reported its success. Verifying that raises `epoch`."""
    awaited: dict[str, Version | None] = field(factory=dict)
    """What its atomic step had read, if that has raised `Wait`."""
    postponement: Postponement | None = None
    """The wait that the step's worker has left to the ledger, if the step is to get another attempt."""
    next_attempt_at: float = 0.0
    """The time at which that wait is over."""
    cancelled: bool = False
    unresumable: bool = False
    """True if its step has failed because it cannot go on from its journal."""
    failed_attempt: int = 0
    """The number of the attempt that failed it; 0 if that is unknown."""
    _first_open: int = 0
    """All steps before this position are confirmed."""

    @property
    def bytes(self) -> int:
        """About the memory that its outcome takes, in bytes."""
        size = len(self.input) + len(self.reason) + len(self.client_id) + len(self.application) + len(self.traceback)
        for step in self.steps:
            size += len(step.output) + len(step.why) + 300 + 300 * len(step.records)
        for text in self.printed.values():
            size += len(text)
        return size + 300 * len(self.tags) + 200 * len(self.values) + 1000 + 600 * len(self.chain)

    def is_of(self, input: str, operators: Sequence[str], application: str) -> bool:
        """Return True if the run was started for that request."""
        same = (self.input, self.application, len(self.chain)) == (input, application, len(operators))
        return same and all(step.operator == name for step, name in zip(self.chain, operators, strict=True))

    @property
    def updated(self) -> bool:
        """True if it may have updated a record: the accesses of a failed run are not all known."""
        return (
            self.state != DONE
            or self.epoch > FIRST
            or any(touch.how != "read" for step in self.steps for touch in step.records)
        )

    def keep_values(self, known: Iterable[KnownValue]) -> None:
        """Keep the beginnings of some values, for people."""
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
        """Its state in more detail."""
        if self.state == GOING_ON or self.unsaved:
            return "queued" if self.waits or (self.queued is not None and self.queued is self.current) else "running"
        return "cancelled" if self.cancelled and self.state == FAILED else self.state

    @property
    def current(self) -> Assignment | None:
        """The first step that is not confirmed."""
        while self._first_open in self.confirmed:
            self._first_open += 1
        return self.chain[self._first_open] if self._first_open < len(self.chain) else None

    def describe(self, step: Assignment) -> str:
        """Return the operator, position and worker of a step, for a message."""
        return f"{step.operator} at position {self.parent.position if self.parent else step.position} on {step.worker}"

    def retry_at(self, position: int) -> tuple[int, int]:
        """Return the number of the attempt that was last announced for a step, and how many have failed."""
        return (self.retried[1], self.failures) if self.retried and self.retried[0] == position else (0, 0)

    def reopen(self, position: int) -> bool:
        """Take a step as not executed. Return True if it was confirmed."""
        self._first_open = min(self._first_open, position)
        return self.confirmed.pop(position, None) is not None

    def extend(self, left: float, now: float) -> None:
        """Move a flexible deadline: a worker has reported that so many seconds are left."""
        if self.flexible:
            self.ends = max(self.ends, now + left + GRACE)

    def is_lost(self, lost_at: Mapping[str, float], there: Collection[str], now: float) -> bool:
        """Return True if the current step's worker was lost with it: at a time of `lost_at`, or it is not `there`."""
        step = self.current
        if step is None or self.redispatch_reason or self.waits:
            return False
        when = lost_at.get(step.worker)
        if when is not None and self.progress <= when + SLACK:
            return now >= max(when, self.progress) + GRACE
        return step.worker not in there and now >= self.progress + 2 * GRACE

    def doubtful_since(self, lost_at: Mapping[str, float]) -> float | None:
        """Return the time of a loss after which nobody may have the current step: of its worker, or of the one
        before it."""
        step = self.current
        if step is None or self.redispatch_reason or self.waits:
            return None
        near = self.chain[max(0, step.position - 1) : step.position + 1]
        when = max((lost_at[each.worker] for each in near if each.worker in lost_at), default=self.resent)
        if self.sealed and not self.adopted and self.started > when + SLACK:  # all of it happened after the loss
            return None
        return when if when > self.resent and when >= self.progress - DOUBT else None


def cut(text: str, most: int) -> str:
    """Return at most so many characters of a text."""
    return text if len(text) <= most else text[: most - 1] + "…"
