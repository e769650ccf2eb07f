"""What a worker and an attempt say to each other, on every host.

The worker sends `Start`. The attempt answers with any number of `Call`, `Print`, `Emitted` and `Progress` messages, and
always ends with `Done`. Between processes each message is a line of JSON, and both sides have the same release of DIDA.
Within one process the objects themselves are passed. The remaining messages manage a runner as a whole.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, Protocol

from msgspec import Struct

from dida.functions.link import LinkArguments
from dida.functions.resources import CLOSE_TIMEOUT
from dida.protocols.wire.chains import Delay
from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.records import StepMeta
from dida.protocols.wire.results import AttemptId, PutResult
from dida.protocols.wire.runs import Continuation
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.policy import ExecutionPolicy

TO_WORKER, FROM_WORKER, CRASH_DUMP = 3, 4, 5
"""The descriptors of a runner's pipes."""
FORK_SOCKET = 6
"""The descriptor on which a parent process receives the pipes for its children."""
FORKED_PIPES = (1, TO_WORKER, FROM_WORKER, CRASH_DUMP)
"""The descriptors of those pipes in a child, in the order in which they are sent."""
MAX_LINE = 64 * 2**20
"""The most bytes of a message from a process that the worker trusts."""
BEAT_INTERVAL = 0.25
"""The seconds between two `Beat` messages."""

Transport = Literal["objects", "lines", "bounded lines"]
"""How messages travel. A worker bounds the lines and the calls of an isolated process or of an engine."""
Interruption = Literal["timeout", "cancelled", "lost"]
"""Why a worker has stopped waiting for an attempt."""
ChildRole = Literal["pool", "shared", "relay"]
"""What a parent process forks: a process of the pool, a runner with threads, or the relay of the SQL outboxes."""


class Confinement(Struct, frozen=True):
    """The limits of an isolated process."""

    memory: int
    """The bytes of address space that it may take."""
    seconds: float
    """The time that it may take, from which its limit on CPU time follows."""
    sandbox: str
    """The value is `landlock`, `bwrap` or empty."""
    temporary: str
    """The directory that it may write to."""
    variables: dict[str, str]
    """The environment variables that it gets besides those that it has inherited."""


class Launch(Struct, frozen=True):
    """The first line that any process for users' code reads."""

    source: CodeSource
    timeout: float | None
    """The worker's --operator-timeout, in seconds, if that is set."""
    import_timeout: float
    """The seconds that the import may take, or 0 if the worker watches that itself."""
    parent: int
    """The id of the process that this one must not outlive, or 0 if the end of its pipe has to tell."""
    confinement: Confinement | None = None
    index: int = 0
    """The number of a process within its pool."""
    close_timeout: float = CLOSE_TIMEOUT
    """The seconds after which it gives up its exit handlers, in case its worker is no longer there to kill it."""
    is_spare: bool = False
    """True for a runner that only takes suspected steps or flows, beside the one that all others share."""
    executor_threads: int = 0
    """The worker's --executor-threads, or 0 for asyncio's own size."""
    max_memory: int = 0
    """The worker's --max-runner-memory in bytes, or 0."""
    takes_stalls: bool = False
    """True if the worker understands `Stalled`."""


class Message(Struct, array_like=True, tag=True, gc=False):
    """The `id` is that of an attempt or of a question, or 0 for a message about the whole runner."""

    id: int


class Channel(Protocol):
    """The way from an attempt to its worker. Any thread may use it."""

    def send(self, message: Message) -> None:
        """Pass a message to the worker, after all earlier ones."""

    def soon(self, flush: Callable[[], None]) -> None:
        """Call `flush` once small messages have had some time to gather."""


# --- from the worker to an attempt ----------------------------------------------------------------


class Start(Message):
    """Begins an attempt."""

    name: str
    meta: StepMeta
    input: str
    previous_output: str
    deadline: float
    """The seconds that one storage call may take. The call of a durable step is then tried again."""
    timeout: float
    """The seconds that the attempt may take."""
    link: LinkArguments
    transport: Transport
    module: tuple[str, ...] = ()
    """Where the operator is within an operators folder, which saves a new process the search."""
    abort: tuple[Interruption, str] | None = None
    """How an earlier attempt has ended. If this is given, the abort hooks are called in place of the operator."""
    ending: tuple[str, str] | None = None
    """See `StepLink.ending`."""
    identity: AttemptId | None = None
    """See `StepLink.identity`."""
    is_sensitive: bool = False
    reports_import: bool = False
    """True if a process of its own is to send `Importing`, so that the worker can stop the timeout."""
    shape: str = ""
    """See `StepLink.shape`."""
    retry_id: str = ""
    """See `StepLink.retry_id`."""


class Result(Message):
    """Answers the storage call of that number."""

    number: int
    value: Any = None
    error: Any = None
    """The exception, or between processes its code and its words."""
    waited: float = 0.0
    """The seconds for which the attempt has waited for DIDA so far. They do not count towards its timeout."""


class Settle(Message):
    """Asks for `Settled` once an asynchronous step has done all that the results so far lead to."""


class StopSoon(Message):
    """Asks the step to return early. Its storage stays open, and its outcome still counts."""


class AskStack(Message):
    """Asks where the attempt is now, and is answered by `Stack`."""


class Terminate(Message):
    """Tells a process of a pool to raise SystemExit in the step, and to end once the step has unwound."""


class End(Message):
    """Says that the attempt's outcome no longer counts."""

    why: Interruption
    aborted: bool = False
    """True if the abort hooks have been told."""


# --- from an attempt to the worker ----------------------------------------------------------------


class Call(Message):
    """A storage call."""

    number: int
    request: Any
    """The request, or between processes what `dida.client.storage.verbs.encode_call` makes of it."""


class Abandon(Message):
    """Says that the step has cancelled its call of that number."""

    number: int


class Begun(Message):
    """Says that the step's real work begins now. Only adapters send it (`dida.functions.decisions`)."""

    timeout: float | None
    """The seconds after which its process is killed, if that belongs to a pool. A later message replaces them."""
    is_repeatable: bool


class Importing(Message):
    """Says that the process begins or has ceased to import the operator's file, which is not the step's time."""

    is_over: bool
    pid: int = 0


class Sending(Message):
    """Says that the step begins or has ceased to wait for the leader to accept a run."""

    number: int
    is_over: bool


class AwaitingRun(Message):
    """Says that the step begins or has ceased to wait for the outcome of other runs."""

    is_over: bool
    number: int = 0
    runs: tuple[str, ...] = ()
    timeout: float | None = None
    is_assumed: bool = False


class Settled(Message):
    """Answers `Settle`."""


class Stack(Message):
    """Has the attempt's frames as in a traceback. The text is empty if the attempt has not begun."""

    text: str
    waited_for_threads: float = 0.0
    """The seconds for which it has waited for a thread of asyncio's default executor."""


class Print(Message):
    """Has what the step has printed, and how many further bytes were left out."""

    data: bytes
    skipped: int = 0


class PrintLine(Message):
    """Has a line of what the step has printed, for its run's log."""

    level: str
    text: str


class Emitted(Message):
    """Has items for the run's stream, each with the names of the calls of `once` that it was emitted inside."""

    items: list[tuple[str, tuple[str, ...]]]


class Progress(Message):
    """Has the latest arguments of `ctx.progress`."""

    done: int | float
    total: int | float | None


class Failed(Struct, array_like=True, gc=False):
    """How an attempt has failed. The members are those of `dida.worker.core.effects.StepFailed`."""

    why: str
    lack: str = ""
    final: bool = False
    error: tuple[str, str] | None = None
    trace: str = ""
    timed_out: bool = False
    """True if the step has ended after its timeout. The worker then gives its own reason."""
    retry_after: Delay | None = None
    continuation: Continuation | None = None
    kind: str = ""
    expected: bool = False
    skipped_body: bool = False
    error_start: int = 0
    wait_kind: str = ""


class Done(Message):
    """Ends an attempt with its output or its failure."""

    outcome: str | Failed
    stop: bool = False
    """True if the step ends its chain early."""
    warnings: list[str] = []
    result: PutResult | None = None
    """See `StepLink.result`."""


# --- between the worker and a runner as a whole ---------------------------------------------------


class Find(Message):
    """Asks for an operator, and is answered by `Found`. The `file` is where its caller has found it."""

    name: str
    file: str
    seconds: float


class Describe(Message):
    """Asks for the signatures of an application's operators, and is answered by `Answered`."""


class TakeTurn(Message):
    """Asks for a turn of a flow. It is answered by `Answered`, with None if the runner lacks the session."""

    turn: Turn


class StartCall(Message):
    """Begins an attempt, and asks for the turn that gives its result to the calling flow.

    `Answered` follows the attempt's `Done`, with None if the turn was not taken.
    """

    start: Start
    turn: Turn
    age: float
    """The seconds for which the step has been on its worker, with its earlier attempts."""


class Command(Message):
    """Asks the application's main process to run a remote command. The arguments are JSON."""

    name: str
    arguments: str


class Loaded(Message):
    """A runner's first message. A plain folder, whose files are imported on demand, has an empty manifest."""

    manifest: Manifest
    policies: dict[str, ExecutionPolicy] = {}
    """A parent process sends the policy of each operator, so that no runner has to be asked."""
    has_green_threads: bool = False
    """True if the import has let gevent replace the threads of a shared runner."""


class Found(Message):
    """Answers `Find`."""

    policy: ExecutionPolicy


class Answered(Message):
    """Answers `Describe`, `TakeTurn`, `StartCall` or `Command`."""

    members: dict[str, Any] | None


class Refused(Message):
    """Takes the place of `Loaded` or of an answer. Its members are as in `Failed`."""

    why: str
    lack: str = ""
    wait_kind: str = ""


class Declined(Message):
    """Takes the place of `Done` if the runner's event loop is blocked. The attempt has not begun, and never will."""


class Fork(Message):
    """Asks a parent process for a runner, whose pipes are waiting in its socket. It is answered by `Exited`."""

    role: ChildRole


class Forked(Message):
    """A forked runner sends this before `Loaded`."""

    pid: int


class Exited(Message):
    """Says that a forked runner has ended, with its status from `waitpid`."""

    status: int


class Warm(Message):
    """Tells a parent process that its pool has started."""


class Stopping(Message):
    """Says that the worker has begun to shut down, while steps may still be running. It is answered by `Answered`."""


class Replace(Message):
    """Tells a forked process of a pool that it is closed to be replaced, so its programs may go on."""


class HasMathThreads(Message):
    """Says that a process of a pool has imported NumPy, and that nothing limits the threads of its libraries."""


class HandBack(Message):
    """Tells a retired runner to decline the attempts that its blocked asyncio loop has not begun."""


class Beat(Message):
    """Shows that no step holds the GIL or blocks the reactor."""

    stuck: bool
    """True if an import or a flow does not end, a step has blocked the asyncio loop, or SIGTERM has hit a step."""
    holdups: list[str] = []
    """See `dida.worker.runner.holdups`."""
    is_loop_blocked: bool = False


class Stalled(Message):
    """Names the stores on which a call is stuck, whenever those change. It says nothing about the other threads."""

    stores: list[str]


ToAttempt = Result | Settle | StopSoon | End | AskStack
FromAttempt = (
    Begun
    | Importing
    | Sending
    | AwaitingRun
    | Call
    | Abandon
    | Settled
    | Print
    | PrintLine
    | Emitted
    | Progress
    | Done
    | Stack
)
ToRunner = (
    Start
    | ToAttempt
    | Terminate
    | Find
    | Describe
    | TakeTurn
    | StartCall
    | Command
    | Fork
    | Warm
    | Stopping
    | Replace
    | HandBack
)
ToWorker = (
    HasMathThreads | FromAttempt | Loaded | Found | Answered | Refused | Declined | Beat | Forked | Exited | Stalled
)
