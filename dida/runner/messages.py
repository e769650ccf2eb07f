"""What a worker and its runners say to each other: lines of JSON on two pipes. Both have the same release of DIDA."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from dida.chains.records import StepMeta
from dida.runner.code.source import CodeSource
from dida.runner.policy import ExecutionPolicy
from dida.wire.deployments import Manifest
from dida.wire.flows import Turn

FROM_WORKER, TO_WORKER, CRASH_DUMP = 3, 4, 5
"""A runner's descriptors."""
MAX_LINE = 64 * 2**20
BEAT_INTERVAL = 0.25
"""Seconds between two `Beat` messages."""


class Launch(Struct, frozen=True):
    """What a runner is told first."""

    source: CodeSource
    timeout: float
    """The worker's --operator-timeout, in seconds."""
    import_timeout: float
    worker: int
    """Its process id."""


class Message(Struct, array_like=True, tag=True, gc=False):
    """`id` is that of a question or a step."""

    id: int


# --- from the worker ------------------------------------------------------------------------------


class Find(Message):
    """Asks for an operator; the answer is `Found`. `file` is where its caller has found it."""

    name: str
    file: str
    seconds: float


class Describe(Message):
    """Asks for the signatures of an application's operators; the answer is `Answered`."""


class TakeTurn(Message):
    """Asks for a turn of a flow; the answer is `Answered`, with None if the runner lacks the session."""

    turn: Turn


class Start(Message):
    """Begins an attempt. The runner ends it with `Done`, even after `End`."""

    name: str
    meta: StepMeta
    input: str
    previous_output: str
    deadline: float
    """For a storage call, in seconds."""
    link: tuple[int, float, float, str, int, str, str, int]
    """The arguments of `StepLink`."""


class Result(Message):
    """Answers the step's storage call of that number."""

    number: int
    reply: dict[str, Any]


class Settle(Message):
    """Asks for `Settled` once an asynchronous step has done all that the results so far lead to."""


class End(Message):
    """The attempt has timed out or was cancelled."""


# --- from the runner ------------------------------------------------------------------------------


class Loaded(Message):
    """The first message. A plain folder, whose files are imported on demand, has an empty manifest."""

    manifest: Manifest


class Found(Message):
    policy: ExecutionPolicy


class Answered(Message):
    members: dict[str, Any] | None


class Refused(Message):
    """Takes the place of `Loaded` or of an answer. `lack` is as in `StepFailed`."""

    why: str
    lack: str = ""


class Call(Message):
    """A storage call of a step."""

    number: int
    call: str
    arguments: list[Any]


class Abandon(Message):
    """The step has cancelled its call of that number."""

    number: int


class Settled(Message):
    pass


class Print(Message):
    """What a step has printed, and how many further bytes were left out."""

    data: bytes
    skipped: int = 0


class PrintLine(Message):
    """A line of what a step has printed, for its run's log."""

    level: str
    text: str


class Emitted(Message):
    """The arguments of some calls of `StepLink.emit`."""

    items: list[tuple[str, tuple[str, ...]]]


class Failed(Struct, array_like=True, gc=False):
    """The members of a `StepFailed`."""

    why: str
    lack: str
    final: bool
    error: tuple[str, str] | None
    trace: str


class Done(Message):
    outcome: str | Failed
    stop: bool
    warnings: list[str]


class Beat(Message):
    """Shows that no step holds the GIL or blocks the reactor. It has the progress of the steps that report some."""

    progress: dict[int, tuple[int | float, int | float | None]]
    stuck: bool
    """True if a thread that is not a step's own is stuck: that of an asyncio loop, or of an import."""


ToRunner = Find | Describe | TakeTurn | Start | Result | Settle | End
ToWorker = Loaded | Found | Answered | Refused | Call | Abandon | Settled | Print | PrintLine | Emitted | Done | Beat
