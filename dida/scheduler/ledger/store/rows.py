"""The rows of the ledger, as they are stored. A new field needs a default, so that older rows still load."""

from __future__ import annotations

from typing import Any, Literal

from msgspec import Struct

from dida.base.versions import Version
from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.durable import ChangeSchedule
from dida.protocols.wire.flows import CallOptions, Event
from dida.protocols.wire.live import Items
from dida.protocols.wire.messages import Epoch
from dida.protocols.wire.options import LEFT_TO_TASK, OPTIONS, options_of
from dida.protocols.wire.reasons import ReasonParts
from dida.protocols.wire.records import Step
from dida.protocols.wire.results import Finality
from dida.protocols.wire.runs import CallInfo

DEFAULT_QUEUE = "default"
QUEUED, RUNNING, DONE, FAILED, CANCELLED = "queued", "running", "done", "failed", "cancelled"
WAITING, PARKED, COMPENSATING = "waiting", "parked", "compensating"
ACTIVE = (RUNNING, WAITING)
ENDED = (DONE, FAILED, CANCELLED)
QueueLimits = tuple[int, float, int, str, bool, float]
"""A queue's `concurrency`, `rate`, `per_key`, `on`, `fair` and `per_key_rate`."""
NO_LIMITS: QueueLimits = (0, 0.0, 0, "", False, 0.0)


class Row(Struct, eq=False, omit_defaults=True, gc=False):
    """The base class of ledger rows. A row is stored under the key TAG/ID, where TAG is its class's entry in `TAGS`."""

    id: str


class Failure(Struct, frozen=True, omit_defaults=True, gc=False):
    """Why a run has failed."""

    reason: str
    worker: str = ""
    printed: str = ""
    traceback: str = ""
    error: tuple[str, str] | None = None
    """The type's name and the message of the exception."""
    attempt: int = 0
    """The number of the attempt that failed; 0 if that is unknown."""
    kind: str = ""
    """The `FailureKind` by which similar failures are grouped, or empty if it must be derived from the reason."""
    expected: bool = False
    """True for an error that its operator has declared as expected."""
    sensitive: bool = False
    """True if it may quote the error of a sensitive call."""
    reason_parts: ReasonParts | None = None
    """Where the error begins in `reason`, and where it happened. Releases up to 0.6 neither store nor read it."""


class Doubt(Struct, frozen=True, omit_defaults=True, gc=False):
    """A marker that an attempt at an SQL step may have committed, or still may (`dida.functions.fences`)."""

    token: str
    """The token that identifies the doubt, chosen by the first attempt that may have committed."""
    has_committed: bool = False
    """True once a later attempt has found the receipt."""
    tries: int = 0
    """How many executions have failed to settle the step."""


class Job(Row, eq=False):
    """The ledger's row for a durable run. Times are seconds since 1970.

    While the run is running, the row records the intent to execute the step after `steps`, under the id `child`.
    """

    input: str
    operators: tuple[str, ...]
    number: int = 0
    """The run's sequence number in the order of arrival."""
    start: float = 0.0
    client_id: str = ""
    keyed: bool = False
    """True if `client_id` is an idempotency key, which outlives the outcome."""
    application: str = ""
    traceparent: str = ""
    queue: str = DEFAULT_QUEUE
    queue_key: str = ""
    priority: int = 0
    not_before: float = 0.0
    deadline: float | None = None
    """The run's time limit, in seconds from `began`."""
    schedule: str = ""
    serial: bool = False
    """True if it waits for earlier runs of its schedule or unique key, or earlier compensations of its `owner`."""
    phase: str = QUEUED
    began: float = 0.0
    """When the run left its queue.

    A queued run can have it set after a flow. That run still holds its key, and waits for a slot.
    """
    ended: float = 0.0
    code: str | None = None
    """The deployment that the run is pinned to: empty for the workers' own code, and None until it starts."""
    steps: tuple[Step, ...] = ()
    generation: int = 0
    epoch: int = 0
    """The number of the epoch to which the current step was fenced after a failed execution, or 0."""
    updates: int = 0
    """How many record updates the failed step had made."""
    cancelling: bool = False
    failure: Failure | None = None
    retry_id: str = ""
    flow: bool = False
    """True if its current step is a flow that has begun."""
    rewind: tuple[int, int] | None = None
    """The numbers of the event and the command at which a retry cuts the history of a failed flow."""
    fresh: bool = False
    """True during a fresh retry (`dida retry --fresh`), which may repeat work that was already recorded."""
    parent: str = ""
    command: int = -1
    """The command number of the call that started this run, in the history of its parent flow."""
    undo: tuple[str, str] | None = None
    """The operator and input of the compensation to register if this call succeeds."""
    unwanted: bool = False
    """True if its flow has abandoned this call, so that a success is compensated at once."""
    undoing: bool = False
    """True if it is a compensation."""
    owner: str = ""
    """The run that has started this compensation. Unlike `parent`, it does not change while the job is open."""
    outcome: str = ""
    """The phase in which it ends after compensating."""
    compensated: bool = False
    call: CallInfo | None = None
    undo_call: CallInfo | None = None
    delay: float = 0.0
    """The delay of the call that started this run, in seconds. Its `undo` gets the same delay."""
    defaults: str = ""
    """The default values that were generated for the input of the current step."""
    attempts: tuple[int, int] = (0, 0)
    """The number of the current step's next attempt, and how many have failed; zeros before its first retry."""
    cleanup: tuple[tuple[int, int], ...] | None = None
    """The ranges of command numbers of the calls that a failed flow made in reaction to the event at `rewind`.

    It is None if they are unknown.
    """
    planned: tuple[tuple[int, int], ...] = ()
    """The ranges of command numbers of the calls after the event at `rewind` that cannot be reactions to it."""
    idle_retry: bool = False
    """True while a retried flow has only replayed its history, and has made no new progress."""
    warnings: tuple[str, ...] = ()
    stream_before: int = 0
    """The last offset of its stream when its flow's history began."""
    awaited: dict[str, Version | None] = {}
    """The record versions that a waiting atomic step has read. For their values after a conflict, see
    `dida.base.conflicts`.
    """
    options: dict[str, Any] = {}
    """The run options that are set and have no field of their own, by name."""
    epilogue: str = ""
    """The id of the latest run that was queued to react to this run's failure or cancellation."""
    on_failure: str = ""
    """The `on_failure` hook of the current step, stored for a new leader that no worker has reported to yet.

    A leader from before format 5 ignores it.
    """
    settling: tuple[str, str] | None = None
    """The phase and reason of the interruption that is put off until the current step is settled.

    See `dida.scheduler.ledger.steps.settlement`. It needs format 5.
    """
    pending_failure: Failure | None = None
    """The failure of the execution that was ended by the interruption in `settling`."""
    doubt: Doubt | None = None
    """Set while it is uncertain whether the current step's SQL has committed. It needs format 5."""
    id_scheme: int = 0
    """How the ids of its calls are made (`dida.protocols.wire.run_ids`). It is chosen on submission, and calls inherit
    it."""
    build: str | None = None
    """The build that last advanced its flow (`dida.scheduler.ledger.workflows.builds`)."""
    tried_builds: tuple[str, ...] | None = None
    """The live builds that have failed to replay the flow since it last advanced.

    A leader from before format 5 ignores this and `build`.
    """
    ignored: bool = False
    """True if its last successful step has dropped its task, as Celery's `Ignore` does."""
    unset: tuple[str, ...] = ()
    """The names of the options that the run takes from its task's declaration, once a worker has reported the task.

    See `dida.scheduler.ledger.life.task_queues`.
    """
    undo_unset: tuple[str, ...] = ()
    """The names of the options that the call's compensation takes from its own task's declaration.

    Releases up to 0.7 ignore this and `unset`.
    """
    may_be_sensitive: bool = False
    """True if its task's spec was incomplete when the run arrived or ended, so the run may need hiding.

    Releases up to 0.8 ignore it.
    """
    moved: float = 0.0
    """When its large values went to the blob store, to make room for other outcomes. Releases up to 0.8 ignore it."""
    shared_blobs: tuple[str, ...] = ()
    """The blobs that somebody else had already stored when its values moved. They keep their grace period."""

    def option(self, name: str) -> Any:
        """Return the value of a run option."""
        return getattr(self, name) if name in _JOB_FIELDS else self.options.get(name, OPTIONS[name].default)

    def set_options(self, message: Struct, parent: Job | None = None) -> None:
        """Take the run options of a request or a call, except for its delay, which callers turn into `not_before`."""
        self.options = {}
        options = options_of(message)
        self.unset = tuple(name for name in LEFT_TO_TASK if options[name] in ("", None))
        for name, given in options.items():
            if name in ("durable", "delay"):
                continue
            value = parent.option(name) if given is None and parent and OPTIONS[name].inherited else given
            if name in _JOB_FIELDS:
                setattr(self, name, value)
            elif value:
                self.options[name] = value
        self.queue = self.queue or DEFAULT_QUEUE
        self.priority = self.priority or 0

    @property
    def operator(self) -> str:
        """The operator of the current step, or of the last step if all have finished."""
        return self.operators[min(len(self.steps), len(self.operators) - 1) if self.steps else 0]

    @property
    def child(self) -> str:
        """The id of the current step's execution, and of its journal."""
        return f"{self.id}~{self.generation}.{len(self.steps)}"


_JOB_FIELDS = frozenset(Job.__struct_fields__)


class InlineCall(Row, eq=False):
    """A legacy row from release 0.3: an open call, stored under its flow's id. Loading gives the job its own row."""

    job: Job


class PendingCompensation(Row, eq=False):
    """A compensation that is registered, but not due yet. Its run will have the same id."""

    operator: str
    input: str
    queue: str
    owner: str = ""
    origin: str = ""
    """The id of the owner's call that registered it."""
    number: int = 0
    options: CallOptions | None = None
    call: CallInfo | None = None


class RecordedCommand(Struct, frozen=True, array_like=True, omit_defaults=True, tag="c", gc=False):
    """A flow's `Command`, as its history stores it.

    `value` is a digest, `run` is the id of a call's child run, and `until` is the time at which a wait ends.
    """

    kind: str
    time: float
    name: str = ""
    value: str = ""
    run: str = ""
    target: int = -1
    until: float = 0.0
    request: bool = False


class Marker(Struct, frozen=True, array_like=True, omit_defaults=True, tag="m", gc=False):
    """A history entry that is not replayed: the id of a read signal, a call from before a retry, or a compensation."""

    kind: Literal["signal", "result", "failure", "compensation"]
    id: str
    name: str = ""
    value: str = ""
    input: str = ""
    spent: bool = False
    """True for a call from before a retry that is only kept to be shown."""


Entry = Event | RecordedCommand | Marker


class Segment(Row, eq=False):
    """The entries that one batch has added to a flow's history. Its id is RUN/NUMBER."""

    entries: list[Entry]
    seen: int = 0
    defaults: dict[int, str] = {}
    """The defaults that were generated for the values of events, by event number."""
    reached: tuple[int, int] = (0, 0)
    """The furthest point that the flow has reached (`Progress.reached`), if that is beyond `seen`."""
    patches: dict[str, int] = {}


class Chunk(Row, eq=False):
    """A piece of a stream. Its id is RUN/OFFSET, and `number` its place in the order of arrival over all streams."""

    items: Items
    number: int
    once: tuple[str, ...] = ()
    """The calls of `once` inside which its items were emitted."""
    event: int = -1
    """For items that a flow has emitted, the number of the event that it was reacting to."""
    callers: tuple[str, ...] = ()
    """The flows between the outermost run and the run that emitted the items."""
    notices: tuple[tuple[int, int], ...] = ()
    """The notices (stream entries without items) among a stream's dropped chunks.

    Only the gap that replaces those chunks has any. Each is a pair: the notice's offset, and the number of items that
    it stood for, less one.
    """

    @property
    def is_head(self) -> bool:
        """True for the gap that stands for a stream's dropped chunks."""
        return not self.items.step

    @property
    def run(self) -> str:
        """The id of the stream's run."""
        return self.id.partition("/")[0]


class LatestAttempt(Row, eq=False):
    """The last attempt at a run's current step that has emitted or used `once`. It has the id of the run."""

    rank: tuple[int, Epoch, int]
    """The job's generation, the execution's epoch, and the attempt's number."""
    after: int
    began: int
    """The stream's last offset before the step's first attempt. `after` is the last offset before this attempt."""
    count: int = 0
    """The number of its items that are stored or dropped."""


class Postponed(Row, eq=False):
    """The latest wait of a run's current step for another attempt. It has the id of the run, and needs format 4."""

    until: float
    error: str
    """How the attempt before the wait has ended."""
    runners_lost: int = 0
    """How often the step has lost its runner."""
    since: float = 0.0
    """When the wait began."""
    input: str | None = None
    """What the step has chosen as the input of its later attempts (`Continuation`)."""
    kind: str = ""
    """Why the step waits, as a `WaitKind`. Releases up to 0.6 neither store nor read it."""


class Revocation(Row, eq=False):
    """A task id whose runs must not begin (`dida.scheduler.ledger.life.tasks`). It needs format 4."""

    until: float = 0.0
    terminated: bool = False
    """True if it has interrupted a run."""
    spare_native: bool = False
    """True to cancel only runs that a framework has sent, as in `Revoke`. Leaders before format 5 ignore it."""


class StoredResult(Row, eq=False):
    """A framework's result (`dida.scheduler.ledger.ended.results`). It needs format 4, and does not expire if `until`
    is 0."""

    value: str
    revision: int
    until: float = 0.0
    finality: Finality = "finished"
    group: str = ""
    weight: int = 0
    sensitive: bool = False


class OnceRecord(Row, eq=False):
    """A result of `once` in a run's current step. Its id is RUN/NAME."""

    value: str
    arguments: str = ""
    """A digest of the arguments for which it was recorded; empty if they are not known."""


class Published(Row, eq=False):
    """A flow's latest value for a name. Its id is RUN/NAME."""

    value: str


class RequestReply(Row, eq=False):
    """A flow's reply to a request. Its id is RUN/SIGNAL, and `number` its place among that run's replies."""

    value: str
    number: int


class HeldSignal(Row, eq=False):
    """An unread signal that is kept outside its flow's history (`dida.scheduler.ledger.workflows.inbox`). Its id is
    RUN/NUMBER."""

    event: Event


class RateStart(Struct, frozen=True, omit_defaults=True, gc=False):
    """The last start that counted against a slow rate limit, stored to survive a failover.

    See `dida.scheduler.ledger.life.stored_starts`.
    """

    scope: str
    name: str | None
    """The name of the rate limit within its scope, or None for all of them."""
    time: float
    ahead: float = 0.0
    """How many seconds `time` lay in the future when it was stored."""


class Key(Row, eq=False):
    """An idempotency key whose run is no longer stored, or was started under another key.

    A row with a `start` has no run, and stores the last start of a rate limit instead. A leader that does not know that
    field still deletes the row when it expires.
    """

    run: str
    until: float
    request: str = ""
    """If the run was started under another key, the id that this key's own run would have had."""
    start: RateStart | None = None


class Queue(Row, eq=False):
    """A queue's settings; 0 means no limit."""

    concurrency: int = 0
    rate: float = 0.0
    per_key: int = 0
    paused: bool = False
    change_id: str = ""
    """Identifies the last conditional change and its result, so that it can be repeated."""
    on: str = ""
    """The label that a worker must have to execute its runs. It needs format 4."""
    undeclared: bool = False
    """True if the queue exists only because a run named it.

    It starts no runs until it is declared. This field needs format 5.
    """
    declared_limits: tuple[int, float, int, str] = NO_LIMITS[:4]
    """The first four values of `declared`, which are the limits that format 5 knows."""
    from_project: bool | None = None
    """True if `dida up` or `dida deploy` has set it. A leader from before format 5 leaves this unknown."""
    fair: bool = False
    per_key_rate: float = 0.0
    declared_key_limits: tuple[bool, float] = NO_LIMITS[4:]
    """The `fair` and `per_key_rate` values of `declared`. Like those two fields, it needs format 6."""
    had_limits: bool | None = None
    """True once it has had a limit or a label. A leader from before release 0.10 leaves this unknown."""

    @property
    def limits(self) -> QueueLimits:
        """Its current limits and label."""
        return self.concurrency, self.rate, self.per_key, self.on, self.fair, self.per_key_rate

    @property
    def declared(self) -> QueueLimits:
        """The limits that workers last declared and that were applied
        (`dida.scheduler.ledger.declared.declarations`).
        """
        return *self.declared_limits, *self.declared_key_limits

    @property
    def never_had_limits(self) -> bool:
        """True if the queue never had limits that somebody could have removed.

        It then takes the limits that new code declares, as a new queue does.
        """
        may_have_had = self.from_project if self.had_limits is None else self.had_limits
        return not may_have_had and self.limits == self.declared == NO_LIMITS

    @property
    def belongs_to_project(self) -> bool:
        """True if `dida up` or `dida deploy` has set the queue, so that workers must not change it.

        Limits of unknown origin count as set that way.
        """
        return self.limits != NO_LIMITS if self.from_project is None else self.from_project


class LastOutcome(Struct, frozen=True, gc=False):
    """How a run of a schedule has ended. `time` is the scheduled time that the run stands for."""

    run: str
    phase: str
    time: float
    start: float
    ended: float


class Schedule(Row, eq=False):
    """A schedule's settings, and how far it has got through its scheduled times."""

    spec: ChangeSchedule
    next: float | None = None
    """The earliest scheduled time that has been neither run nor skipped, or None while the schedule is paused."""
    last_run: str = ""
    skipped: int = 0
    outcome: LastOutcome | None = None
    """The outcome for the latest scheduled time whose run has ended."""
    manual: bool = False
    """True if it is known that no `dida.toml` has ever declared it."""
    declared_by: str = ""
    """The file or application that last declared the schedule, if any.

    A leader of release 0.5 drops this field, and the only consequence is that the schedule is not deleted.
    """
    change_id: str = ""
    """Identifies the last conditional change and its result, so that it can be repeated."""
    paused_next: float | None = None
    """The value that `next` had before a pause.

    A leader of release 0.10 drops this field, and the interval then starts anew.
    """

    def pause(self) -> None:
        """Pause the schedule, and remember its next time in `paused_next`."""
        if self.next is not None:
            self.next, self.paused_next = None, self.next


class DeclaredSchedule(Row, eq=False):
    """The last declaration of a schedule that was applied for the workers. It needs format 5.

    It has the id of the schedule and outlasts it, so that the workers do not undo a deletion.
    """

    digest: str


class Bundle(Row, eq=False):
    """A deployed version of the code, which has passed its check."""

    size: int
    deployed: float
    manifest: Manifest


class BundlePart(Row, eq=False):
    """A piece of a bundle; its id is VERSION/INDEX."""

    data: bytes


class Rollout(Row, eq=False):
    """The history of deployments, which says which version is current. There is one such row."""

    history: tuple[str, ...] = ()
    """The deployed versions, with the current one last. An empty string stands for the workers' own code."""
    undone: str = ""
    """The version that the last rollback replaced."""
    changed: float = 0.0
    requests: tuple[str, ...] = ()
    """The ids of the recent changes."""


class Identity(Row, eq=False):
    """The name by which this system owns SQL outboxes. There is at most one such row, and it needs format 5."""

    name: str
    homes: dict[str, str] = {}
    """The data directory of each scheduler that has led outside a cluster, by which a copy is recognized."""


class KnownOutbox(Row, eq=False):
    """An SQL outbox that workers have relayed. Its id is the name of the database, and it needs format 5."""

    system: str
    """The name that this system had when the outbox was recorded."""
    token: str = ""
    location: str = ""
    """A digest of the database's address. With `token`, it tells apart databases of one name. See `ReportOutbox`."""


class Pack(Row, eq=False):
    """Compressed items of one kind (`dida.scheduler.ledger.store.packs`). Its id is KIND/NUMBER, and it needs format
    7."""

    kind: str
    number: int
    """The pack's sequence number within its kind. A later leader may reuse the number of a dropped pack."""
    data: bytes
    index: bytes
    count: int
    earliest: float
    time: float
    """The latest time among its items, such as their end times. `earliest` is the earliest."""
    last: int = 0
    """The highest number among the items that it was made with, such as a revision."""


class Format(Row, eq=False):
    """The format that a leader must know (`dida.scheduler.ledger.store.formats`). From format 7 on there is one such
    row."""

    number: int


TAGS: dict[type[Row], str] = {
    Job: "Job",
    PendingCompensation: "Debt",
    Segment: "Segment",
    HeldSignal: "HeldSignal",
    InlineCall: "InlineCall",
    Chunk: "Chunk",
    LatestAttempt: "LatestAttempt",
    OnceRecord: "OnceRecord",
    Postponed: "Postponed",
    Revocation: "Revocation",
    StoredResult: "Result",
    Published: "Published",
    RequestReply: "RequestReply",
    Key: "Key",
    Queue: "Queue",
    Schedule: "Schedule",
    DeclaredSchedule: "DeclaredSchedule",
    Bundle: "Bundle",
    BundlePart: "BundlePart",
    Rollout: "Rollout",
    Identity: "Identity",
    KnownOutbox: "Outbox",
    Pack: "Pack",
    Format: "Format",
}
"""The tags are part of the stored format, so they stay the same when a class is renamed."""
