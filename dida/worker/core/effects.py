"""What a worker's state machine asks its driver to do, and how an attempt can end."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import Any, TypeVar

from msgspec import Struct

from dida.base.failure_kinds import FailureKind
from dida.base.records import Access
from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.functions.texts import MAX_REASON, bounded
from dida.protocols.wire.chains import Execute, Postponement
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.journal import History
from dida.protocols.wire.messages import Epoch, Request
from dida.protocols.wire.reasons import WaitKind
from dida.protocols.wire.records import NO_MARK, Assignment, KnownValue, Mark
from dida.protocols.wire.results import PutResult
from dida.protocols.wire.runs import Continuation
from dida.worker.core.budget import Budget
from dida.worker.core.write_buffer import WriteBuffer

MAX_PAUSE = 3600.0
"""The longest pause between two attempts, in seconds."""


class Fence(Struct, frozen=True):
    """Fence the run's older executions. Gives each shard's reply (none without storage), or raises DidaError."""

    request: Execute


class Attempt(Struct, frozen=True):
    """Call the operator once. Gives an Outcome, or raises StepFailed, StepLost or StepSuperseded."""

    request: Execute
    history: History
    budget: Budget


class Speculate(Struct, frozen=True):
    """Call an atomic operator once, with its commit going into `buffer`. Like `Attempt`; raises StepTooSlow too."""

    request: Execute
    buffer: WriteBuffer
    seconds: float
    turn: Turn
    """The turn that follows the step, as in `Parent`."""


class Secure(Struct, frozen=True):
    """Copy the run's writes to a second storage node. Raises DidaError or StepLost."""

    request: Execute
    written: dict[int, str]
    """Replica number to a key that was written there."""
    seconds: float


class Offer(Struct, frozen=True):
    """Give a request to the worker of the step `to`, which may be this one. Gives the reply, or raises DidaError."""

    to: Assignment
    request: Execute


class Ask(Struct, frozen=True):
    """Ask the run's scheduler once. Gives the reply, or raises DidaError."""

    message: Request
    seconds: float


class Report(Struct, frozen=True):
    """Tell the run's scheduler until it acknowledges, without waiting. If it lacks the run, it adopts `request`."""

    message: Request
    request: Execute
    soon: bool = True
    """False: it may wait for the end of the turn."""


class TakeTurn(Struct, frozen=True):
    """Give a turn to a flow that this worker holds. Gives its reply's members, or None if they do not come soon.

    The runner of the step before may have taken it already. The members then have the `time` that it has chosen.
    """

    turn: Turn


class Pause(Struct, frozen=True):
    """Wait."""

    seconds: float


T = TypeVar("T")
Effect = Fence | Attempt | Speculate | Secure | Offer | Ask | Report | TakeTurn | Pause
Work = Generator[Effect, Any, T]


class Outcome(Struct, frozen=True):
    """The outcome of a step; the run's timestamp is in the request's meta record."""

    output: str
    records: tuple[Access, ...]
    mark: Mark
    """What the run has done by the end of the step."""
    known: tuple[KnownValue, ...] = ()
    """What it has read or written, for its next step."""
    stop: bool = False
    """True if it ends its chain early."""
    warnings: tuple[str, ...] = ()
    printed: str = ""
    """What the step has printed, if it has run ahead."""
    result: PutResult | None = None
    """See `StepLink.result`."""


class StepFailed(Exception):
    """The step failed; its text goes to the client."""

    kind: str = ""
    """A `FailureKind`, or the type of the operator's exception. Similar failures are grouped by it."""
    lack: str = ""
    """What this worker lacked for it: another one may be able to do it."""
    trace: str = ""
    """The traceback of the operator's exception, for the log."""
    error: tuple[str, str] | None = None
    """The name of that exception's type, and its message."""
    error_start: int = 0
    """The number of characters in the text before the error itself."""
    unsure: bool = False
    """True if a call had no reply: another try is a new execution."""
    mark: Mark = NO_MARK
    """What the run had done."""
    retries: int = 0
    """How many retries the operator allows for this failure."""
    backoff: float = 0.0
    """Seconds before the first retry; it doubles each time."""
    max_backoff: float = MAX_PAUSE
    final: bool = False
    """True if the operator wants no retry of this failure."""
    expected: bool = False
    """True if the operator has declared this error as expected."""
    skipped_body: bool = False
    """True if the attempt has only reported an ending, so that it does not count as a try."""
    unresumable: bool = False
    """True if the step cannot go on from its journal."""
    awaited: Mapping[str, Version | None] = {}
    """What an atomic step had read when it raised `Wait`."""
    retry_after: float | None = None
    """The seconds that the step has asked to wait, if it has raised `Retry`."""
    wait_kind: str = WaitKind.BACKOFF
    """Why the step waits, if it gets another attempt. It is empty if a runner of an older release did not say."""
    continuation: Continuation | None = None
    postponement: Postponement | None = None
    """This is set if the ledger is to arrange the next attempt."""

    def __init__(self, *reason: object, kind: str = "") -> None:
        super().__init__(*reason)
        self.kind = kind or self.kind


class NotLoaded(StepFailed):
    """The step has not begun, because its code cannot be imported, or lacks its operator."""

    wait_kind = WaitKind.IMPORT

    def __init__(self, why: str) -> None:
        super().__init__(bounded(f"could not be loaded: {why}", MAX_REASON), kind=FailureKind.IMPORT)


class JournalUnusable(StepFailed):
    """The journal of an earlier execution is incomplete, or cannot be read."""

    unresumable = True


class NotDeterministic(StepFailed):
    """The operator, executed again, makes other calls when it sees the same: no further try can succeed."""

    unresumable = True


class RunnerLost(StepFailed):
    """The process that ran the step has ended or hangs. Another step in it may be to blame."""

    kind = FailureKind.LOST_WORKER


class StepTooSlow(Exception):
    """A step that runs ahead has not ended in time."""


class StepSuperseded(Exception):
    """Another execution of the run goes on, in the epoch `by`: this one has stopped."""

    def __init__(self, by: Epoch) -> None:
        super().__init__(f"superseded {by}")
        self.by = by


class StepLost(Exception):
    """An update that the step depended on was lost with a storage node; `lost` are the streams."""

    def __init__(self, lost: Timestamp, records: tuple[Access, ...]) -> None:
        super().__init__("lost")
        self.lost = lost
        self.records = records
