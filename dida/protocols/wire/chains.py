"""The verbs between the scheduler, its workers and the debug port; those of clients are in
`dida.protocols.wire.runs`."""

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
"""The seconds between the loss of a worker and the execution of its steps by others."""
HOP_TIMEOUT = 5.0
"""Time-out for a worker to acknowledge a request, in seconds."""
MAX_AGO = 86_400.0
"""The highest age of a report that is sent, in seconds."""
TRANSIENT = (errors.UNAVAILABLE, errors.TIMED_OUT, errors.UNKNOWN_VERB)
"""Errors that another worker, or the same one later, may not repeat."""

Milliseconds = Annotated[float, msgspec.Meta(ge=0)]
Delay = Annotated[float, msgspec.Meta(ge=0, le=MAX_DELAY)]
Round = Annotated[int, msgspec.Meta(ge=0, le=1000)]
LifeName = Annotated[str, msgspec.Meta(max_length=64)]
Reason = Annotated[str, msgspec.Meta(max_length=4000)]


# --- what travels along a chain -----------------------------------------------------------------


class Parent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The durable run of which a one-step run, its child, executes a step
    (`dida.scheduler.ledger.leading.children`)."""

    run: Name
    term: int
    """Of the leader that launched the child."""
    position: Position = 0
    previous: str = ""
    """The output of the step before."""
    limited: bool = False
    """True if its queue, its key or its operator has a rate, so that each further attempt needs a `permit`."""
    updates: Counter = 0
    """How many updates the journal must have: this is a retry of a step that failed after making them."""
    root: str = ""
    began: float = 0.0
    """These two identify the step's span (`dida.scheduler.runs.run_view.Lineage`)."""
    scheduled: float = 0.0
    """The time of the schedule that its outermost run stands for."""
    turn: Turn | None = None
    """The turn that the worker gives to the calling flow once it has the step's result (`turn_after`)."""
    live: bool = False
    """True if its leader knows `emit`, `once` and steps that wait."""
    caller: str = ""
    """The flow that has called its run."""
    admitted: Counter | None = None
    """After a wait in the ledger, the number of the epoch whose first attempt the rates have already allowed."""
    runners_lost: Counter = 0
    """How often the step had lost its runner before that wait."""
    decides: bool = False
    """True if the step may record a decision (`dida.functions.decisions`), and send a result with its outcome."""
    queue: str = ""
    """The queue of its run. A leader before format 6 leaves it out."""
    paced: bool = False
    """True if its key or its operator has a rate. Its retries then wait in the ledger, where they hold no slot."""
    lines: bool = False
    """True if its leader lets an atomic step wait for its turn after a conflict (`dida.base.conflicts`)."""
    held_keys: tuple[str, ...] = ()
    """The keys on which it has that turn."""
    reserved_keys: tuple[str, ...] = ()
    """The keys that have a line. An atomic step that would write one out of turn joins that line."""
    turn_seconds: float = 0.0
    """How long its turn lasts. A leader up to release 0.7 sets no limit."""
    lender: str = ""
    """The waiting step in whose slot it runs (`dida.scheduler.core.loans`)."""
    retry_id: str = ""
    """Identifies the latest `dida retry` of its run. A leader up to release 0.9 leaves it out."""


class Postponement(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A worker's request that a durable step wait in the ledger for its next attempt."""

    seconds: Delay
    error: Reason
    """How the last attempt has ended."""
    failures: Counter = 0
    """The number of attempts that count against the step's retries."""
    runners_lost: Counter = 0
    continuation: Continuation | None = None
    kind: str = ""
    """A `WaitKind`. Releases up to 0.6 send none."""


class Execute(Request, frozen=True, kw_only=True):
    """The request that travels from worker to worker; `next` is the position to execute."""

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
    """Whole time of the run, in seconds, for a scheduler that adopts it; 0: unknown."""
    flexible: bool | None = None
    """True: the deadline is the default one (`dida.worker.core.budget`); False: the client's; None: unknown."""
    since: Timestamp = {}
    """What the client had seen before the run."""
    round: Round = 0
    """How often the run went back to a step because updates were lost."""
    epoch: Epoch = FIRST
    """The execution; one that may repeat anything has a higher epoch than those before it."""
    ask: bool = False
    """True if the worker must first fence older executions, and ask for the run's journal."""
    number: Counter = 0
    """The highest number in the ids of the run's updates so far."""
    bytes: Counter = 0
    """About the length of the run's journal."""
    kept: tuple[Any, ...] = ()
    """Entries of the journal that some shard lacks, each with the shards that have it
    (`dida.protocols.wire.journal`)."""
    known: tuple[KnownValue, ...] = ()
    """What the run has read or written, as far as it is short: later reads of these versions ask no storage node."""
    apart: bool = False
    """True if this step may have killed a worker: a plain operator is then executed in a separate process."""
    repeated: bool = False
    """True if the worker may have got it before, perhaps in an earlier life: it says so, and never begins it."""
    life: LifeName = ""
    """The incarnation of the scheduler that started the run; empty: the end of the run's id names it."""
    id: ClientId = ""
    """The id that the client gave the run; empty: none."""
    application: ClientId = ""
    """The name of the application; empty: none."""
    start: float = 0.0
    """The run's start, in seconds since 1970 on its scheduler's clock."""
    base: Position = 0
    """If not 0, `chain` has only the steps from this position to `next` (`dida.worker.core.deltas`)."""
    chain_bytes: Counter = 0
    """An upper limit for the encoded length of a long chain; 0: not measured."""
    parent: Parent | None = None
    code: LifeName = ""
    """The deployment that the run is pinned to; empty: the worker's own folder."""
    call: CallInfo | None = None
    failures: Counter = 0
    """How many attempts at this step have failed before, on any worker. They count against its retries."""
    tags: dict[str, str] = {}
    blobs: str = ""
    """The location of the blob store; empty: there is none."""
    blobs_paused: bool = False
    """True while an older worker is there, so that no new value may go to the store."""
    upgraded: bool = False
    """True unless a scheduler or a worker is known to lack ledger format 4. Older nodes leave the member out."""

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
        """The run and the step's position, as users know them."""
        return (self.parent.run, self.parent.position) if self.parent else (self.meta.run, self.next)

    def step_meta(self) -> StepMeta:
        """Return the meta record for the step's operator."""
        meta = self.meta.of_step(self.next)
        meta.run, meta.position = self.place
        return meta

    def began_in(self, life: str) -> bool:
        """Return True if that incarnation of a scheduler started the run."""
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
    """Sent on each connection, and every few seconds."""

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
    """An operator was executed, and the request goes on."""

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
    """The whole outcome, with which the chain can go on elsewhere."""
    epoch: Epoch = FIRST
    number: Counter = 0
    bytes: Counter = 0
    kept: tuple[Any, ...] = ()
    known: tuple[KnownValue, ...] = ()
    """These four as in the request of the next step."""
    left: Seconds = 0.0
    """Remaining time of the run, if its clock was stopped during the step."""
    choose: bool = False
    """True if the sender waits for the reply, which may name another worker for the next step than was planned."""
    printed: str = ""
    """What the operator has printed: at most 64 KiB and a count."""
    ago: Seconds = 0.0
    """Age of the report, in seconds."""


class Returned(Request, frozen=True, kw_only=True):
    """Updates were lost, and the run goes back to the step at `position`."""

    usage: ClassVar[str] = "returned"
    about: ClassVar[str] = "from a worker: {run, position, round, reason}"
    run: Name
    position: Position
    round: Round
    reason: Reason
    epoch: Epoch = FIRST
    permission: ClassVar[Permission] = Permission.NODE


class Superseded(Request, frozen=True, kw_only=True):
    """An execution of a run was refused by the storage, because another one goes on; it has stopped."""

    usage: ClassVar[str] = "superseded"
    about: ClassVar[str] = "from a worker: {run, position, epoch, by}"
    run: Name
    position: Position
    epoch: Epoch
    by: Epoch
    permission: ClassVar[Permission] = Permission.NODE


class Reassign(Request, frozen=True, kw_only=True):
    """Another worker is wanted for a step: its worker refuses or can't be reached."""

    usage: ClassVar[str] = "reassign"
    about: ClassVar[str] = "from a worker: ok WORKER HOST PORT ATTEMPT {epoch} for {run, position, round, avoid, epoch}"
    run: Name
    position: Position
    round: Round = 0
    avoid: tuple[Name, ...] = ()
    epoch: Epoch = FIRST
    sure: bool = False
    """True if no worker has begun the step in this epoch."""
    permission: ClassVar[Permission] = Permission.NODE


class Ended(Request, frozen=True, kw_only=True):
    """The last operator was executed; `chain` has all outputs."""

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
    """True if a child has ended its parent's chain early."""
    turned: dict[str, Any] | None = None
    """The reply to the turn in the step's `Parent`. It is unchecked, so that it cannot spoil the outcome."""
    result: PutResult | None = None
    """A framework's result, which is stored in the commit that records this outcome."""
    permission: ClassVar[Permission] = Permission.NODE

    @property
    def mark(self) -> Mark:
        """What the run has done."""
        return self.chain[-1].mark if self.chain else NO_MARK


class Failed(Request, frozen=True, kw_only=True):
    """The run can't go on; `chain` is what was executed before."""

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
    """What the run depended on from its beginning and what is lost: without it the run might be started again."""
    round: Round = 0
    epoch: Epoch = FIRST
    mark: Mark = NO_MARK
    """What the run had done when it failed."""
    attempt: Counter = 0
    """The number of the step's execution; 0: any."""
    ago: Seconds = 0.0
    """Age of the report in seconds: it may be sent much later, to another scheduler."""
    printed: str = ""
    """What the failed operator has printed."""
    traceback: str = ""
    """Of what it has raised."""
    error: tuple[str, str] | None = None
    """The type's name and the message of that, from a child."""
    kind: str = ""
    """What similar failures are grouped by: a type of exception, or such as `timeout`. Release 0.5 sends none."""
    expected: bool = False
    """True if the operator has declared this error as expected."""
    unresumable: bool = False
    """True if the step cannot go on from its journal: only a fresh retry can help."""
    settled: bool = False
    """True if all storage calls of the step were answered, so that `mark` counts all its updates."""
    awaited: dict[str, Version | None] = {}
    """The versions that an atomic step had read when it raised `Wait`. It has then not failed."""
    postponement: Postponement | None = None
    """If this is given, only the attempt has ended, and the step is to get another one later."""
    reason_parts: ReasonParts | None = None
    """Releases up to 0.6 send none."""
    permission: ClassVar[Permission] = Permission.NODE


class Leaving(Request, frozen=True):
    """The worker finishes its operators and shuts down."""

    usage: ClassVar[str] = "leaving WORKER"
    speaks_for: ClassVar[str] = "worker"
    about: ClassVar[str] = "from a draining worker: send it no more steps"
    worker: Name
    permission: ClassVar[Permission] = Permission.NODE


MAX_AWAITED = 8
"""The most runs that a worker names for one waiting step. It names the next ones as these end."""
BORROWERS = "borrowers"
"""The member of the reply to `holding` that lists the steps to which a waiting step has lent its slot."""
HOPELESS = "hopeless"
"""The member of that reply which lists a stopping worker's steps whose awaited runs cannot go on."""


class RunWait(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A step's wait for other runs, which have the ids that its code has used."""

    runs: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_AWAITED)]
    is_bounded: bool
    """True if the step may stop waiting by itself, because it has given a timeout or only polls."""
    is_assumed: bool = False
    """True if the waiting thread belongs to no step, and may be working for any in its process. Such a wait lends the
    slot, but is no reason to interrupt the step or to report a deadlock."""


class Holding(Request, frozen=True):
    """The reply names those of the runs that have failed: the worker cancels their steps."""

    usage: ClassVar[str] = "holding WORKER"
    speaks_for: ClassVar[str] = "worker"
    about: ClassVar[str] = "from a worker: its queued and long steps; {steps: [[RUN, SECONDS LEFT, QUEUED], …]}"
    worker: Name
    steps: tuple[tuple[Name, Seconds, bool], ...] = ()
    progress: tuple[tuple[Name, Position, int | float, int | float | None], ...] = ()
    """What operators have reported: run, position, done, total."""
    retries: tuple[tuple[Name, Position, Counter, str], ...] = ()
    """Steps that are being retried: run, position, attempt, and why the previous one failed."""
    failures: dict[str, Counter] = {}
    """By run, how many attempts at those steps have failed."""
    paused: tuple[Name, ...] = ()
    """The runs among those that are between two attempts, and so need no process of a pool."""
    awaits: dict[str, RunWait] = {}
    """The waits of those steps that are waiting for other runs."""
    lenders: tuple[Name, ...] = ()
    """Those of them in whose slots the worker accepts a run, although it is stopping."""
    permission: ClassVar[Permission] = Permission.NODE


class Permit(Request, frozen=True):
    usage: ClassVar[str] = "permit RUN"
    about: ClassVar[str] = "from a worker: ok SECONDS until the rates of the run allow another attempt"
    run: Name
    within: Seconds | None = None
    """If the wait is longer than this, nothing is reserved and the reply has `again`: the rate may yet change."""
    permission: ClassVar[Permission] = Permission.NODE


class Defaults(Request, frozen=True):
    usage: ClassVar[str] = "defaults RUN TEXT"
    about: ClassVar[str] = "from a worker: keep the defaults generated for the step at {position}; ok the first TEXT"
    run: Name
    text: str
    position: Position = 0
    permission: ClassVar[Permission] = Permission.NODE


class Adopt(Request, frozen=True, kw_only=True):
    """A run that an earlier scheduler has started."""

    usage: ClassVar[str] = "adopt"
    about: ClassVar[str] = "from a worker: the request of a run that the scheduler does not know; {ago, late}"
    request: Execute
    ago: Seconds = 0.0
    """Age of the request in seconds; its remaining time counts from then."""
    late: Seconds = 0.0
    """Time since a worker is known to have had the step, in seconds: it may have lost it meanwhile."""
    permission: ClassVar[Permission] = Permission.NODE


def aged(report: Request, ago: float) -> Request:
    """Return a report as it is sent so many seconds after its event: an age is the same on every machine."""
    if isinstance(report, Adopt):
        report = replace(report, late=round(min(report.late + ago, MAX_AGO), 3))
    elif not isinstance(report, (Completed, Ended, Failed)):
        return report
    return replace(report, ago=round(min(report.ago + ago, MAX_AGO) * 1e3) / 1e3)


def adoption(report: Request, request: Execute, ago: float) -> Adopt:
    """Return what must precede a report of that age at a scheduler that does not know its run."""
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
    """True: a running attempt sees `ctx.cancelled` and is not retried, but its outcome still counts."""
    kill: bool = False
    """True: a step in a pool gets no time to unwind."""
    permission: ClassVar[Permission] = Permission.NODE


class ReportTo(Request, frozen=True):
    usage: ClassVar[str] = "report URL"
    only_from: ClassVar[str] = "scheduler"
    about: ClassVar[str] = "from a scheduler that has connected: report its runs; {life: the end of their ids}"
    url: str
    life: str = ""
    """The end of the ids of the runs that this incarnation of the scheduler has started."""
    term: int = 0
    """If not 0, the scheduler leads in that term."""
    aliases: tuple[str, ...] = ()
    """The URLs of earlier leaders, whose runs it takes over."""
    permission: ClassVar[Permission] = Permission.NODE


class WorkerDebug(messages.Debug, frozen=True):
    about: ClassVar[str] = "debug on, debug off; {to: URL}: also report every output there"
    to: str = ""


class StepCall(Request, frozen=True):
    """Sent by the process of an engine that executes a step, on one connection for each step."""

    usage: ClassVar[str] = "step TICKET"
    about: ClassVar[str] = "from an engine: begin a step, or exchange its attempt's {messages}"
    permission: ClassVar[Permission] = Permission.NONE
    of_connection: ClassVar[bool] = True
    ticket: Name
    """A random word that the worker has given to the engine with the step: it allows nothing but this."""
    begin: str = ""
    """The sender's versions of Python and DIDA."""
    preparing: bool = False
    """True while the sender installs or imports the step's code, which does not count towards its timeout."""
    part: PartIndex | None = None
    """Asks for that part of the step's bundle, in base64."""
    messages: tuple[Any, ...] = ()
    """What the attempt has said since the last request (`dida.worker.runner.messages`). The reply has the worker's
    own."""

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
