"""The rows of the ledger, as they are stored. A new member needs a default, so that older rows still open."""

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
    """A row is stored under the key TAG/ID, where TAG is the entry for its class in `TAGS`."""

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
    """What similar failures are grouped by; empty if only the reason can tell."""
    expected: bool = False
    """True for an error that its operator has declared as expected."""
    sensitive: bool = False
    """True if it may quote the error of a sensitive call."""
    reason_parts: ReasonParts | None = None
    """Releases up to 0.6 store none, and ignore it."""


class Doubt(Struct, frozen=True, omit_defaults=True, gc=False):
    """Says that an attempt at an SQL step may have committed, or still may (`dida.functions.fences`)."""

    token: str
    """The first such attempt has chosen it."""
    has_committed: bool = False
    """True once a later attempt has found the receipt."""
    tries: int = 0
    """How many executions have failed to settle the step."""


class Job(Row, eq=False):
    """A durable run. Times are seconds since 1970.

    While it is running, the row is the intent to execute the step after `steps`, under the id `child`.
    """

    input: str
    operators: tuple[str, ...]
    number: int = 0
    """Its place in the order of arrival."""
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
    """Seconds from `began`."""
    schedule: str = ""
    serial: bool = False
    """True if it waits for earlier runs of its schedule or unique key, or earlier compensations of its `owner`."""
    phase: str = QUEUED
    began: float = 0.0
    """When it left its queue. A queued run that has begun holds its key, and waits for a slot after a flow."""
    ended: float = 0.0
    code: str | None = None
    """The deployment that it is pinned to; empty: the workers' own folders; None until it starts."""
    steps: tuple[Step, ...] = ()
    generation: int = 0
    epoch: int = 0
    """The number of the epoch to which the failed step was fenced."""
    updates: int = 0
    """How many updates the failed step had made."""
    cancelling: bool = False
    failure: Failure | None = None
    retry_id: str = ""
    flow: bool = False
    """True if its current step is a flow that has begun."""
    rewind: tuple[int, int] | None = None
    """Where a retry cuts the history of a failed flow."""
    fresh: bool = False
    """True during a retry that may repeat what was recorded."""
    parent: str = ""
    command: int = -1
    """The number of its call in its parent's history."""
    undo: tuple[str, str] | None = None
    """The operator and input of the compensation that its success makes owed."""
    unwanted: bool = False
    """True if a success is to be undone at once."""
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
    """That of its call, which its `undo` gets too."""
    defaults: str = ""
    """Those that were generated for the input of the current step."""
    attempts: tuple[int, int] = (0, 0)
    """The number of the current step's next attempt, and how many have failed; zeros before its first retry."""
    cleanup: tuple[tuple[int, int], ...] | None = None
    """The ranges of the calls with which a failed flow has reacted to the event at `rewind`. None: unknown."""
    planned: tuple[tuple[int, int], ...] = ()
    """The ranges of the calls after that event which cannot have been reactions to it."""
    idle_retry: bool = False
    """True while a retry has only replayed the history."""
    warnings: tuple[str, ...] = ()
    stream_before: int = 0
    """The last offset of its stream when its flow's history began."""
    awaited: dict[str, Version | None] = {}
    """While its atomic step waits, the versions that it has read. After a conflict, see `dida.base.conflicts`."""
    options: dict[str, Any] = {}
    """The run options that are set and have no member of their own, by name."""
    epilogue: str = ""
    """The id of its latest epilogue."""
    on_failure: str = ""
    """The hook of its current step, for a leader that no worker has reported to. One before format 5 ignores it."""
    settling: tuple[str, str] | None = None
    """The interruption that is put off while its step is settled (`dida.scheduler.ledger.steps.settlement`). It needs
    format 5."""
    pending_failure: Failure | None = None
    """The failure of the execution that this interruption has ended."""
    doubt: Doubt | None = None
    """It is set while the current step is in doubt, and needs format 5."""
    id_scheme: int = 0
    """How the ids of its calls are made (`dida.protocols.wire.run_ids`). It is chosen on submission, and calls inherit
    it."""
    build: str | None = None
    """The build that last advanced its flow (`dida.scheduler.ledger.workflows.builds`)."""
    tried_builds: tuple[str, ...] | None = None
    """The living builds that have failed to replay it since. A leader from before format 5 ignores these two."""
    ignored: bool = False
    """True if its last successful step has dropped its task, as Celery's `Ignore` does."""
    unset: tuple[str, ...] = ()
    """The options that are left to its task, until a worker has listed that
    (`dida.scheduler.ledger.life.task_queues`)."""
    undo_unset: tuple[str, ...] = ()
    """The options that its call has left to the task of its `undo`. Releases up to 0.7 ignore these two."""
    may_be_sensitive: bool = False
    """True if its spec was incomplete when it arrived or ended. Releases up to 0.8 ignore it."""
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
        """That of the current step, or of the last one."""
        return self.operators[min(len(self.steps), len(self.operators) - 1) if self.steps else 0]

    @property
    def child(self) -> str:
        """The id of the current step's execution, and of its journal."""
        return f"{self.id}~{self.generation}.{len(self.steps)}"


_JOB_FIELDS = frozenset(Job.__struct_fields__)


class InlineCall(Row, eq=False):
    """An open call as release 0.3 could store it, under the id of its flow. Loading gives the job a row of its own."""

    job: Job


class PendingCompensation(Row, eq=False):
    """A compensation that is not due. Its id will be that of its run."""

    operator: str
    input: str
    queue: str
    owner: str = ""
    origin: str = ""
    """The id of the owner's call that has left it."""
    number: int = 0
    options: CallOptions | None = None
    call: CallInfo | None = None


class RecordedCommand(Struct, frozen=True, array_like=True, omit_defaults=True, tag="c", gc=False):
    """A `Command` in a history. `value` is a digest; `run` the id of a call's child; `until` the end of a wait."""

    kind: str
    time: float
    name: str = ""
    value: str = ""
    run: str = ""
    target: int = -1
    until: float = 0.0
    request: bool = False


class Marker(Struct, frozen=True, array_like=True, omit_defaults=True, tag="m", gc=False):
    """An entry that is not replayed: the id of a read signal, a call from before a retry, or a compensation."""

    kind: Literal["signal", "result", "failure", "compensation"]
    id: str
    name: str = ""
    value: str = ""
    input: str = ""
    spent: bool = False
    """True for a call from before a retry that is only kept to be shown."""


Entry = Event | RecordedCommand | Marker


class Segment(Row, eq=False):
    """What one batch has added to a history. Its id is RUN/NUMBER."""

    entries: list[Entry]
    seen: int = 0
    defaults: dict[int, str] = {}
    """By the number of an event, the defaults that were generated for its value."""
    reached: tuple[int, int] = (0, 0)
    """As in `Progress`, if that is beyond `seen`."""
    patches: dict[str, int] = {}


class Chunk(Row, eq=False):
    """A piece of a stream. Its id is RUN/OFFSET, and `number` its place in the order of arrival over all streams."""

    items: Items
    number: int
    once: tuple[str, ...] = ()
    """The calls of `once` inside which its items were emitted."""
    event: int = -1
    """If a flow has emitted them, the event that it was reacting to."""
    callers: tuple[str, ...] = ()
    """The flows between the outermost run and the one that has emitted them."""
    notices: tuple[tuple[int, int], ...] = ()
    """In the gap that stands for a stream's dropped chunks: the offset of each notice among them, and the number of
    items that it stood for, less one."""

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
    """The last offsets of the stream before this attempt, and before the first one."""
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
    """A `WaitKind`. Releases up to 0.6 store none, and ignore it."""


class Revocation(Row, eq=False):
    """A task id whose runs must not begin (`dida.scheduler.ledger.life.tasks`). It needs format 4."""

    until: float = 0.0
    terminated: bool = False
    """True if it has interrupted a run."""
    spare_native: bool = False
    """See `Revoke`. A leader from before format 5 ignores this."""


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
    """The last start that has counted against a slow rate (`dida.scheduler.ledger.life.stored_starts`)."""

    scope: str
    name: str | None
    """None stands for every name in the scope."""
    time: float
    ahead: float = 0.0
    """The seconds by which that time lay in the future when it was stored."""


class Key(Row, eq=False):
    """An idempotency key whose run is no longer kept, or was started under another key.

    With a `start` it has no run. A leader that does not know this member still deletes the row when it expires.
    """

    run: str
    until: float
    request: str = ""
    """In the second case, the id that its own run would have had."""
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
    """True if a run has created it. It then starts no runs until it is declared. It needs format 5."""
    declared_limits: tuple[int, float, int, str] = NO_LIMITS[:4]
    """The part of `declared` that format 5 has."""
    from_project: bool | None = None
    """True if `dida up` or `dida deploy` has set it. A leader from before format 5 leaves this unknown."""
    fair: bool = False
    per_key_rate: float = 0.0
    declared_key_limits: tuple[bool, float] = NO_LIMITS[4:]
    """The rest of `declared`. These three need format 6."""
    had_limits: bool | None = None
    """True once it has had a limit or a label. A leader from before release 0.10 leaves this unknown."""

    @property
    def limits(self) -> QueueLimits:
        """Its current limits and label."""
        return self.concurrency, self.rate, self.per_key, self.on, self.fair, self.per_key_rate

    @property
    def declared(self) -> QueueLimits:
        """The last declaration of the workers that was applied (`dida.scheduler.ledger.declared.declarations`)."""
        return *self.declared_limits, *self.declared_key_limits

    @property
    def never_had_limits(self) -> bool:
        """True if nobody can have removed a limit, so that it takes those of new code as a new queue does."""
        may_have_had = self.from_project if self.had_limits is None else self.had_limits
        return not may_have_had and self.limits == self.declared == NO_LIMITS

    @property
    def belongs_to_project(self) -> bool:
        """True if workers must not change it. Limits of unknown origin count as the project's."""
        return self.limits != NO_LIMITS if self.from_project is None else self.from_project


class LastOutcome(Struct, frozen=True, gc=False):
    """How a run of a schedule has ended. `time` is the nominal time that it stands for."""

    run: str
    phase: str
    time: float
    start: float
    ended: float


class Schedule(Row, eq=False):
    """A schedule and its cursor."""

    spec: ChangeSchedule
    next: float | None = None
    """The earliest nominal time that has been neither run nor skipped; None while it is paused."""
    last_run: str = ""
    skipped: int = 0
    outcome: LastOutcome | None = None
    """That of the latest nominal time whose run has ended."""
    manual: bool = False
    """True if it is known that no `dida.toml` has ever declared it."""
    declared_by: str = ""
    """The file that has set it last, if one has. A leader of release 0.5 drops this, which only keeps the schedule."""
    change_id: str = ""
    """Identifies the last conditional change and its result, so that it can be repeated."""
    paused_next: float | None = None
    """While it is paused, what `next` was. A leader of release 0.10 drops this, and the interval then starts anew."""

    def pause(self) -> None:
        """Stop it, and remember its times."""
        if self.next is not None:
            self.next, self.paused_next = None, self.next


class DeclaredSchedule(Row, eq=False):
    """The last declaration of a schedule that was applied for the workers. It needs format 5.

    It has the id of the schedule and outlasts it, so that the workers do not undo a deletion.
    """

    digest: str


class Bundle(Row, eq=False):
    """A version of the code that has passed its check."""

    size: int
    deployed: float
    manifest: Manifest


class BundlePart(Row, eq=False):
    """A piece of a bundle; its id is VERSION/INDEX."""

    data: bytes


class Rollout(Row, eq=False):
    """Which version is current. There is one such row."""

    history: tuple[str, ...] = ()
    """The current version is the last; an empty one stands for the workers' own folders."""
    undone: str = ""
    """What the last rollback replaced."""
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
    """The name that this system had then."""
    token: str = ""
    location: str = ""
    """These two tell databases of one name apart. See `ReportOutbox`."""


class Pack(Row, eq=False):
    """Compressed items of one kind (`dida.scheduler.ledger.store.packs`). Its id is KIND/NUMBER, and it needs format
    7."""

    kind: str
    number: int
    """Its place among the packs of its kind. A later leader may reuse the number of a dropped pack."""
    data: bytes
    index: bytes
    count: int
    earliest: float
    time: float
    """The earliest and the latest time among its items, such as their ends."""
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
