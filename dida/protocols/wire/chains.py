"""The messages with which the scheduler and its workers execute a run's chain of steps, and report debug output.

The requests of clients are in `dida.protocols.wire.runs`.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar

import msgspec
from msgspec.structs import replace

from dida import errors
from dida.base.permissions import Permission
from dida.base.versions import Version
from dida.protocols.wire import messages
from dida.protocols.wire.backups import BackupBlobs, BackupHistory
from dida.protocols.wire.batches import BATCHES
from dida.protocols.wire.control import REMOTE_CONTROL, WORKER_CONTROL
from dida.protocols.wire.deployments import DEPLOYMENT, Build, Inspect, PartIndex, TryImport
from dida.protocols.wire.durable import DURABLE
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.history import HISTORY
from dida.protocols.wire.live import LIVE, Emit, Once
from dida.protocols.wire.logs import ReadLogs, ReadWorkLog
from dida.protocols.wire.messages import (
    FIRST,
    Counter,
    Epoch,
    Error,
    Name,
    Request,
    SchedulerAt,
    Seconds,
    Several,
    Timestamp,
)
from dida.protocols.wire.options import MAX_DELAY
from dida.protocols.wire.outbox import OUTBOX
from dida.protocols.wire.reasons import ReasonParts
from dida.protocols.wire.records import NO_MARK, Assignment, KnownValue, Mark, Meta, Position, StepMeta
from dida.protocols.wire.relay import RELAY
from dida.protocols.wire.results import PutResult
from dida.protocols.wire.runs import (
    CallInfo,
    Cancel,
    Changes,
    ClientId,
    Continuation,
    Drain,
    FindBlobs,
    ListOperators,
    ListRuns,
    ListWorkers,
    Result,
    Run,
    Stats,
)

LATE_REPORT_WINDOW = 5.0
"""The seconds for which reports may still arrive from a worker that was lost."""
RECOVERY_DELAY = 1.0
"""The seconds from the loss of a worker until other workers take over its steps."""
HOP_TIMEOUT = 5.0
"""The seconds that a worker or scheduler waits for the reply to a short request, such as `execute`."""
MAX_REPORT_AGE_SECONDS = 86_400.0
"""The cap on the age that a delayed report states (`ago`), in seconds."""
TRANSIENT = (errors.UNAVAILABLE, errors.TIMED_OUT, errors.UNKNOWN_VERB)
"""The error codes after which a request may succeed on another worker, or later on the same one."""

Milliseconds = Annotated[float, msgspec.Meta(ge=0)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=MAX_DELAY)]
Round = Annotated[int, msgspec.Meta(ge=0, le=1000)]
LifeName = Annotated[str, msgspec.Meta(max_length=64)]
Reason = Annotated[str, msgspec.Meta(max_length=4000)]


# --- what travels along a chain -----------------------------------------------------------------


class Parent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The context of a durable run's step, sent with the one-step run (the *child*) that executes it.

    See `dida.scheduler.ledger.leading.children`.
    """

    run: Name
    term: int
    """The leadership term of the scheduler that launched the child."""
    position: Position = 0
    previous: str = ""
    """The output of the step before."""
    limited: bool = False
    """True if the run's queue, key or operator has a rate limit, so that each further attempt needs a `permit`."""
    updates: Counter = 0
    """How many storage updates the step's journal must have, if this is a retry of a step that failed after making
    them."""
    root: str = ""
    began: float = 0.0
    """The start time that, together with `root`, identifies the step's tracing span.

    See `dida.scheduler.runs.run_view.Lineage`.
    """
    scheduled: float = 0.0
    """The time at which the outermost run was due, if a schedule has started it."""
    turn: Turn | None = None
    """A request to resume the calling workflow, which the worker executes with the step's result (`turn_after`)."""
    live: bool = False
    """True if the leading scheduler supports `emit`, `once` and steps that wait."""
    caller: str = ""
    """The workflow that has called the durable run, if any."""
    admitted: Counter | None = None
    """The number of the epoch whose first attempt needs no `permit`, or None.

    It is set after the step has waited in the scheduler, where the rate limits have already allowed that attempt.
    """
    runners_lost: Counter = 0
    """How often the step's runner process had been lost before the step was postponed."""
    decides: bool = False
    """True if the step may record a decision (`dida.functions.decisions`), and send a result with its outcome."""
    queue: str = ""
    """The durable run's queue. Schedulers from before ledger format 6 omit it."""
    paced: bool = False
    """True if the run's key or operator has a rate limit. Its retries then wait in the scheduler, and hold no slot."""
    lines: bool = False
    """True if the leading scheduler lets an atomic step queue for a key after a conflict (`dida.base.conflicts`)."""
    held_keys: tuple[str, ...] = ()
    """The contended keys that this atomic step may now write, having reached the front of their queues."""
    reserved_keys: tuple[str, ...] = ()
    """The contended keys for which atomic steps are queued. A step that would write one early joins its queue."""
    turn_seconds: float = 0.0
    """How long the step holds its `held_keys`. Schedulers up to release 0.7 set no limit."""
    lender: str = ""
    """The waiting step that has lent its worker slot to this one (`dida.scheduler.core.loans`)."""
    retry_id: str = ""
    """The id of the latest `dida retry` of the durable run. Schedulers up to release 0.9 omit it."""


class Postponement(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A worker's request that the scheduler hold a durable step in its ledger until the next attempt is due."""

    seconds: Delay
    error: Reason
    """The error with which the last attempt ended."""
    failures: Counter = 0
    """The number of attempts that count against the step's retries."""
    runners_lost: Counter = 0
    continuation: Continuation | None = None
    kind: str = ""
    """Why the step waits, as a `WaitKind` value. Releases up to 0.6 omit it."""


class Execute(Request, frozen=True, kw_only=True):
    """The request to execute a run's step at position `next`. It travels from worker to worker along the chain."""

    usage: ClassVar[str] = "execute"
    about: ClassVar[str] = "execute the next operator of {meta, input, next, size, chain, left}"
    permission: ClassVar[Permission] = Permission.NODE
    meta: Meta
    input: str
    next: Position
    size: int
    chain: tuple[Assignment, ...]
    left: Seconds
    """Remaining time of the run, in seconds; nothing is executed after it."""
    limit: Seconds = 0.0
    """The run's total time limit in seconds, for a scheduler that adopts the run, or 0 if it is unknown."""
    flexible: bool | None = None
    """True if the deadline is the default one (`dida.worker.core.budget`), False if the client set it, None if
    unknown."""
    since: Timestamp = {}
    """The vector timestamp of the updates that the client had seen before the run."""
    round: Round = 0
    """How often the run has been rewound to an earlier step because storage updates were lost."""
    epoch: Epoch = FIRST
    """Identifies this execution of the run. An execution that may repeat work has a higher epoch than earlier ones."""
    ask: bool = False
    """True if the worker must first make the storage reject the run's older executions, and fetch the run's journal."""
    number: Counter = 0
    """The highest sequence number so far in the ids of the run's storage updates."""
    bytes: Counter = 0
    """The approximate size of the run's journal of storage calls."""
    kept: tuple[Any, ...] = ()
    """The journal entries that some storage shard lacks, each with the shards that have it.

    See `dida.protocols.wire.journal`.
    """
    known: tuple[KnownValue, ...] = ()
    """A cache of short values that the run has read or written. Later reads of these versions ask no storage node."""
    apart: bool = False
    """True if this step may have killed a worker: a plain operator is then executed in a separate process."""
    repeated: bool = False
    """True if this only asks whether the worker already has the step. The worker answers, but never starts the step.

    It may have received the step earlier, perhaps before a restart.
    """
    life: LifeName = ""
    """The incarnation of the scheduler that started the run. If it is empty, the suffix of the run's id names it."""
    id: ClientId = ""
    """The id that the client gave the run, or empty."""
    application: ClientId = ""
    """The name of the application, or empty."""
    start: float = 0.0
    """The run's start, in seconds since 1970 on its scheduler's clock."""
    base: Position = 0
    """The position at which an abridged `chain` starts, or 0 if the chain is complete.

    An abridged chain ends at `next` (`dida.worker.core.deltas`).
    """
    chain_bytes: Counter = 0
    """An upper bound on the encoded size of a long chain, or 0 if it was not measured."""
    parent: Parent | None = None
    code: LifeName = ""
    """The deployment that the run is pinned to. If it is empty, the worker uses the code in its own folder."""
    call: CallInfo | None = None
    failures: Counter = 0
    """How many attempts at this step have failed before, on any worker. They count against its retries."""
    tags: dict[str, str] = {}
    blobs: str = ""
    """The location of the blob store, or empty if there is none."""
    blobs_paused: bool = False
    """True if no new value may go to the blob store, because a worker of an older release is present."""
    upgraded: bool = False
    """True unless a scheduler or a worker is known to lack ledger format 4. Older nodes omit this field."""

    def __post_init__(self) -> None:
        length = self.next + 1 - self.base if self.base else self.size
        if not self.base <= self.next < self.size or len(self.chain) != length:
            raise ValueError(f"next {self.next} and size {self.size} do not fit a chain of {len(self.chain)}")
        first = max(0, self.next - self.base - 4)  # each step is checked as the run nears it
        for number, step in enumerate(self.chain[first : first + 8], self.base + first):
            if step.position != number:
                raise ValueError(f"step {number} of the chain has position {step.position}: number them 0, 1, 2 …")

    @property
    def assignment(self) -> Assignment:
        """The step to execute."""
        return self.chain[self.next]

    @property
    def previous_output(self) -> str:
        """The output of the previous operator; the empty string for the first one."""
        return self.chain[self.next - 1].output if self.next else self.parent.previous if self.parent else ""

    @property
    def place(self) -> tuple[str, int]:
        """The run's id and the step's position as users know them: those of the durable parent run, if there is one."""
        return (self.parent.run, self.parent.position) if self.parent else (self.meta.run, self.next)

    def step_meta(self) -> StepMeta:
        """Return the metadata that is passed to the step's operator."""
        meta = self.meta.of_step(self.next)
        meta.run, meta.position = self.place
        return meta

    def began_in(self, life: str) -> bool:
        """Return True if the scheduler incarnation named `life` started the run."""
        return life == (self.life or self.meta.run.rpartition("-")[2])

    def with_step(self, **changes: Any) -> Execute:
        """Return the request with changes to its next step."""
        return replace(self, chain=self.chain_with(**changes))

    def chain_with(self, **changes: Any) -> tuple[Assignment, ...]:
        """Return the chain with changes to the next step."""
        changed = replace(self.assignment, **changes)
        return (*self.chain[: self.next], changed, *self.chain[self.next + 1 :])


# --- scheduler, from whoever starts nodes -------------------------------------------------------


class AddWorker(Request, frozen=True):
    usage: ClassVar[str] = "worker ID URL"
    about: ClassVar[str] = "add a worker, or change its URL"
    id: Name
    url: str
    permission: ClassVar[Permission] = Permission.ADMIN


class Register(Request, frozen=True):
    """A worker's registration with a scheduler. It is sent on each connection, and every few seconds."""

    usage: ClassVar[str] = "register ID URL"
    speaks_for: ClassVar[str] = "id"
    about: ClassVar[str] = "from a worker: register for operators"
    id: Name
    url: str
    ephemeral: bool = False
    """True for a `dida worker`, which a platform starts from an image, and which does not return once it is gone."""
    permission: ClassVar[Permission] = Permission.NODE


class AddStorage(Request, frozen=True):
    usage: ClassVar[str] = "storage REPLICA ID URL"
    about: ClassVar[str] = "add a storage node, or change its URL"
    replica: Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
    id: Name
    url: str
    permission: ClassVar[Permission] = Permission.ADMIN


# --- scheduler, from workers --------------------------------------------------------------------


class Completed(Request, frozen=True, kw_only=True):
    """A worker's report that it has executed one step, and that the run continues with the next."""

    usage: ClassVar[str] = "completed"
    about: ClassVar[str] = (
        "from a worker: {run, position, operator, worker, ms, and what else a step has, choose, printed}"
    )
    permission: ClassVar[Permission] = Permission.NODE
    run: Name
    position: Position
    operator: Name
    worker: Name
    ms: Milliseconds
    round: Round = 0
    step: Assignment | None = None
    """The step's complete outcome, from which another worker can continue the chain."""
    epoch: Epoch = FIRST
    number: Counter = 0
    bytes: Counter = 0
    kept: tuple[Any, ...] = ()
    known: tuple[KnownValue, ...] = ()
    """The run's cached values. Like `number`, `bytes` and `kept`, it is copied from the next step's `Execute`."""
    left: Seconds = 0.0
    """Remaining time of the run, if its clock was stopped during the step."""
    choose: bool = False
    """True if the sender waits for the reply, in which the scheduler may choose another worker for the next step."""
    printed: str = ""
    """The text that the operator has printed: at most 64 KiB, and a count of the rest."""
    ago: Seconds = 0.0
    """Age of the report, in seconds."""


class Returned(Request, frozen=True, kw_only=True):
    """A worker's report that storage updates were lost, so that the run is rewound to the step at `position`."""

    usage: ClassVar[str] = "returned"
    about: ClassVar[str] = "from a worker: {run, position, round, reason}"
    run: Name
    position: Position
    round: Round
    reason: Reason
    epoch: Epoch = FIRST
    permission: ClassVar[Permission] = Permission.NODE


class Superseded(Request, frozen=True, kw_only=True):
    """A worker's report that it has stopped executing a run, because the storage accepts only a newer execution."""

    usage: ClassVar[str] = "superseded"
    about: ClassVar[str] = "from a worker: {run, position, epoch, by}"
    run: Name
    position: Position
    epoch: Epoch
    by: Epoch
    permission: ClassVar[Permission] = Permission.NODE


class Reassign(Request, frozen=True, kw_only=True):
    """Asks the scheduler for another worker for a step, because the planned one refuses it or cannot be reached."""

    usage: ClassVar[str] = "reassign"
    about: ClassVar[str] = "from a worker: ok WORKER HOST PORT ATTEMPT {epoch} for {run, position, round, avoid, epoch}"
    run: Name
    position: Position
    round: Round = 0
    avoid: tuple[Name, ...] = ()
    epoch: Epoch = FIRST
    sure: bool = False
    """True if it is certain that no worker has begun the step in this execution (epoch) of the run."""
    permission: ClassVar[Permission] = Permission.NODE


class Ended(Request, frozen=True, kw_only=True):
    """A worker's report that it has executed a run's last step. `chain` has all outputs."""

    usage: ClassVar[str] = "ended"
    about: ClassVar[str] = "from the last worker: {run, chain, after, ago, printed}"
    run: Name
    chain: tuple[Assignment, ...]
    epoch: Epoch = FIRST
    after: Timestamp = {}
    ago: Seconds = 0.0
    """Age of the report in seconds: it may be sent much later, to another scheduler."""
    printed: str = ""
    """What the last operator has printed."""
    stop: bool = False
    """True if this step of a durable run has stopped the run early, so that its remaining steps are skipped."""
    turned: dict[str, Any] | None = None
    """The reply of the workflow that the worker resumed after the step (`Parent.turn`).

    It is not validated here, so that a bad reply cannot invalidate the step's outcome.
    """
    result: PutResult | None = None
    """A task framework's result, which is stored in the same commit as this outcome."""
    permission: ClassVar[Permission] = Permission.NODE

    @property
    def mark(self) -> Mark:
        """The fingerprint of the run's execution after its last step: a hash of its calls, and its number of
        updates."""
        return self.chain[-1].mark if self.chain else NO_MARK


class Failed(Request, frozen=True, kw_only=True):
    """A worker's report that a run cannot continue at `position`. `chain` has the steps that were executed before."""

    usage: ClassVar[str] = "failed"
    about: ClassVar[str] = "from a worker: {run, position, operator, worker, reason, chain, after, lost, ago, printed}"
    run: Name
    position: Position
    operator: Name
    worker: Name
    reason: Reason
    chain: tuple[Assignment, ...] = ()
    after: Timestamp = {}
    lost: Timestamp = {}
    """The lost storage updates on which the run depended from its start, as a vector timestamp.

    The run might succeed if it is started again without depending on them.
    """
    round: Round = 0
    epoch: Epoch = FIRST
    mark: Mark = NO_MARK
    """The fingerprint of the run's execution when it failed: a hash of its calls, and its number of updates."""
    attempt: Counter = 0
    """The number of the attempt at the step that has failed, or 0 for any attempt."""
    ago: Seconds = 0.0
    """Age of the report in seconds: it may be sent much later, to another scheduler."""
    printed: str = ""
    """What the failed operator has printed."""
    traceback: str = ""
    """The traceback of the exception that the operator has raised."""
    error: tuple[str, str] | None = None
    """The type name and the message of the operator's exception, for a step of a durable run."""
    kind: str = ""
    """The category by which failures are grouped: an exception type, or a word such as `timeout`. Release 0.5 omits
    it."""
    expected: bool = False
    """True if the operator has declared this error as expected."""
    unresumable: bool = False
    """True if the step cannot be resumed from its journal, so that only a retry from scratch can help."""
    settled: bool = False
    """True if all storage calls of the step were answered, so that `mark` counts all its updates."""
    awaited: dict[str, Version | None] = {}
    """The versions that an atomic step had read when it raised `Wait`. Such a step is waiting, and has not failed."""
    postponement: Postponement | None = None
    """A request to attempt the step again later. If it is set, only this attempt has failed, not the run."""
    reason_parts: ReasonParts | None = None
    """Where the error begins within `reason`, and where it happened. Releases up to 0.6 omit it."""
    permission: ClassVar[Permission] = Permission.NODE


class Leaving(Request, frozen=True):
    """A worker's announcement that it is finishing its steps and shutting down."""

    usage: ClassVar[str] = "leaving WORKER"
    speaks_for: ClassVar[str] = "worker"
    about: ClassVar[str] = "from a draining worker: send it no more steps"
    worker: Name
    permission: ClassVar[Permission] = Permission.NODE


MAX_AWAITED = 8
"""The most awaited runs that a worker reports for one waiting step. It reports further ones as these finish."""
BORROWERS = "borrowers"
"""The field of the reply to `holding` that lists the steps to which a waiting step has lent its slot."""
HOPELESS = "hopeless"
"""The field of the reply to `holding` that lists a stopping worker's steps whose awaited runs cannot proceed."""


class RunWait(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Reports that a step is waiting for other runs, identified by the ids that the step's code has used."""

    runs: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_AWAITED)]
    is_bounded: bool
    """True if the step may stop waiting by itself, because it has given a timeout or only polls."""
    is_assumed: bool = False
    """True if the waiting thread belongs to no step, so that it may be working for any step in its process.

    Such a wait lets other work use the step's slot, but is no reason to interrupt the step or to report a deadlock.
    """


class Holding(Request, frozen=True):
    """A worker's periodic report of its queued and long-running steps.

    The reply names the runs among them that have failed, and the worker cancels their steps.
    """

    usage: ClassVar[str] = "holding WORKER"
    speaks_for: ClassVar[str] = "worker"
    about: ClassVar[str] = "from a worker: its queued and long steps; {steps: [[RUN, SECONDS LEFT, QUEUED], …]}"
    worker: Name
    steps: tuple[tuple[Name, Seconds, bool], ...] = ()
    progress: tuple[tuple[Name, Position, int | float, int | float | None], ...] = ()
    """The progress that operators have reported, as (run, position, done, total)."""
    retries: tuple[tuple[Name, Position, Counter, str], ...] = ()
    """Steps that are being retried: run, position, attempt, and why the previous one failed."""
    failures: dict[str, Counter] = {}
    """The number of failed attempts at each step in `retries`, by run."""
    paused: tuple[Name, ...] = ()
    """The runs in `steps` that are between two attempts, and so need no process of a pool."""
    awaits: dict[str, RunWait] = {}
    """For each step that is waiting for other runs, what it waits for, by the step's own run."""
    lenders: tuple[Name, ...] = ()
    """The runs in `awaits` whose waiting steps may lend their slots to other runs, although the worker is stopping."""
    permission: ClassVar[Permission] = Permission.NODE


class Permit(Request, frozen=True):
    usage: ClassVar[str] = "permit RUN"
    about: ClassVar[str] = "from a worker: ok SECONDS until the rates of the run allow another attempt"
    run: Name
    within: Seconds | None = None
    """The longest wait for which the scheduler reserves an attempt.

    For a longer wait it reserves nothing and replies with `again`, since the rate limit may yet change.
    """
    permission: ClassVar[Permission] = Permission.NODE


class Defaults(Request, frozen=True):
    usage: ClassVar[str] = "defaults RUN TEXT"
    about: ClassVar[str] = "from a worker: keep the defaults generated for the step at {position}; ok the first TEXT"
    run: Name
    text: str
    position: Position = 0
    permission: ClassVar[Permission] = Permission.NODE


class Adopt(Request, frozen=True, kw_only=True):
    """Asks a scheduler to take over a run that an earlier scheduler has started."""

    usage: ClassVar[str] = "adopt"
    about: ClassVar[str] = "from a worker: the request of a run that the scheduler does not know; {ago, late}"
    request: Execute
    ago: Seconds = 0.0
    """The age of `request` in seconds. The run's remaining time counts from when the request was made."""
    late: Seconds = 0.0
    """The seconds since a worker was last known to have the step, which it may have lost meanwhile."""
    permission: ClassVar[Permission] = Permission.NODE


def aged(report: Request, ago: float) -> Request:
    """Return a report with `ago` seconds added to its age. Reports carry ages, since machines' clocks differ."""
    if isinstance(report, Adopt):
        report = replace(report, late=round(min(report.late + ago, MAX_REPORT_AGE_SECONDS), 3))
    elif not isinstance(report, (Completed, Ended, Failed)):
        return report
    return replace(report, ago=round(min(report.ago + ago, MAX_REPORT_AGE_SECONDS) * 1e3) / 1e3)


def adoption(report: Request, request: Execute, ago: float) -> Adopt:
    """Return the `adopt` request that introduces a run to a scheduler, before a report that is `ago` seconds old."""
    late = ago if isinstance(report, Completed | Returned) else 0.0  # else the run ends with it
    return Adopt(request=request, ago=ago, late=late)


SCHEDULER = (
    Run,
    Result,
    ListRuns,
    Changes,
    Stats,
    Cancel,
    *DURABLE,
    *RELAY,
    *BATCHES,
    *HISTORY,
    *OUTBOX,
    BackupHistory,
    BackupBlobs,
    *LIVE,
    *DEPLOYMENT,
    ListWorkers,
    *REMOTE_CONTROL,
    FindBlobs,
    AddWorker,
    Register,
    AddStorage,
    Completed,
    Returned,
    Superseded,
    Reassign,
    Ended,
    Failed,
    Leaving,
    Holding,
    Permit,
    Defaults,
    Emit,
    Once,
    Adopt,
    Several,
)


# --- worker -------------------------------------------------------------------------------------


class CancelStep(Request, frozen=True):
    usage: ClassVar[str] = "cancel RUN"
    about: ClassVar[str] = "cancel the run's steps and start no more"
    run: Name
    gently: bool = False
    """If True, a running attempt sees `ctx.cancelled` and is not retried, but its outcome still counts."""
    kill: bool = False
    """If True, a step in a pool process is killed without time to clean up."""
    permission: ClassVar[Permission] = Permission.NODE


class ReportTo(Request, frozen=True):
    usage: ClassVar[str] = "report URL"
    only_from: ClassVar[str] = "scheduler"
    about: ClassVar[str] = "from a scheduler that has connected: report its runs; {life: the end of their ids}"
    url: str
    life: str = ""
    """The suffix of the ids of the runs that this incarnation of the scheduler has started."""
    term: int = 0
    """The scheduler's leadership term, or 0 if it does not claim to lead."""
    aliases: tuple[str, ...] = ()
    """The URLs of earlier leaders, whose runs this scheduler takes over."""
    permission: ClassVar[Permission] = Permission.NODE


class WorkerDebug(messages.Debug, frozen=True):
    about: ClassVar[str] = "debug on, debug off; {to: URL}: also report every output there"
    to: str = ""


class StepCall(Request, frozen=True):
    """A request from an engine's process that executes a step for a worker. Each step has its own connection."""

    usage: ClassVar[str] = "step TICKET"
    about: ClassVar[str] = "from an engine: begin a step, or exchange its attempt's {messages}"
    permission: ClassVar[Permission] = Permission.NONE
    of_connection: ClassVar[bool] = True
    ticket: Name
    """A random secret that the worker gave to the engine with the step. It authorizes only this step's requests."""
    begin: str = ""
    """The sender's versions of Python and DIDA."""
    preparing: bool = False
    """True while the sender installs or imports the step's code, which does not count towards its timeout."""
    part: PartIndex | None = None
    """The index of a part of the step's code bundle that the sender requests. The reply has it in base64."""
    messages: tuple[Any, ...] = ()
    """The attempt's messages to the worker since the last request (`dida.worker.runner.messages`).

    The reply has the worker's messages to the attempt.
    """

    def __repr__(self) -> str:
        return "StepCall(…)"  # logs must not have the ticket


WORKER = (
    Execute,
    Turn,
    CancelStep,
    Drain,
    ReportTo,
    ListOperators,
    ReadLogs,
    ReadWorkLog,
    Build,
    Inspect,
    TryImport,
    *WORKER_CONTROL,
    WorkerDebug,
    SchedulerAt,
    StepCall,
    Several,
)


# --- where debug output is collected ------------------------------------------------------------


class Output(Request, frozen=True, kw_only=True):
    """The report of a step by a worker in debug mode."""

    usage: ClassVar[str] = "output"
    about: ClassVar[str] = "from a worker in debug mode: {run, position, operator, worker, output, meta}"
    run: Name
    position: Position
    operator: Name
    worker: Name
    output: str
    meta: Meta
    permission: ClassVar[Permission] = Permission.NODE


def why_not(reply: Error) -> str:
    """Return the reason why a worker did not take a request."""
    text = f"{reply.code}: {' '.join(reply.words)}"
    return f"is not a worker: {text}" if reply.code == errors.UNKNOWN_VERB else text
