"""The effects, such as I/O and timers, that the scheduler's state machine asks its driver to perform.

The driver passes the result of a `Query` to `Tasks.resume`, at once or later. Any result may be a DidaError.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Literal

from msgspec import Struct

from dida.base.timestamps import Timestamp
from dida.protocols.wire.chains import ReportTo
from dida.protocols.wire.messages import Epoch, Reply, Request
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.store.effects import Release
from dida.scheduler.ledger.store.rows import Job


class Query(Struct, eq=False):
    """An effect that has a result."""


class AskWorker(Query, eq=False):
    """Send a request to a worker. The result is its reply."""

    worker: str
    request: Request
    timeout: float


class AskScheduler(Query, eq=False):
    """Send a request to another scheduler. The result is its reply."""

    url: str
    request: Request


class AskLedger(Query, eq=False):
    """Send a request to the storage group that holds the ledger. The result is its reply, `Ok` or `No`."""

    request: Request


class FenceRun(Query, eq=False):
    """Make the storage reject updates from a run's executions before `epoch` (an execution number).

    The result is a list with each storage group's `Fenced` reply.
    """

    run: str
    epoch: Epoch
    seconds: float


class ConfirmUpdates(Query, eq=False):
    """Wait until the storage has all updates that the vector timestamp `after` covers."""

    after: Timestamp
    seconds: float


class WatchRecords(Query, eq=False):
    """Wait for changes to the records under `prefix` in one storage group.

    The result has three parts: the changed keys, the timestamp to pass as `after` next time, and whether changes may
    have been missed. If `after` is None, the result comes at once.
    """

    group: int
    prefix: str
    after: Timestamp | None
    seconds: float


class ReadVersion(Query, eq=False):
    """Read a record linearizably. The result is its version, or None if there is no such record."""

    key: str


class SaveRun(Query, eq=False):
    """Store a plain run on the scheduler's disk."""

    run: ExecutionRecord


class Wait(Query, eq=False):
    """Wait for a `Tasks.notify` of `key`, for at most `seconds` if given.

    The driver sees only the waits with `seconds`, and resumes them on timeout.
    """

    key: Hashable = None
    seconds: float | None = None


class StopWaiting(Struct):
    """Cancel the timer of a `Wait`."""

    wait: Wait


class Respond(Struct):
    """Give a `caller` the result of the task that was started for it."""

    caller: object
    result: Reply | Exception


class TellWorkers(Struct):
    """Send a request to all connected workers, and ignore their replies."""

    request: Request
    only: str = ""
    """The only worker that needs the request, if that is known."""


class Introduce(Struct):
    """Announce this scheduler's new role to the workers.

    This resets `WorkerDirectory.all_reported` until the workers have reported their steps, or the time for that is up.
    """

    report: ReportTo
    expected: int = 0
    """How many workers may still have steps from the previous leader. Some may not have registered here yet."""


class RefreshCatalog(Struct):
    """Ask the workers for their operators."""


class DropRun(Struct):
    """Delete a plain (not durable) run from the scheduler's disk, except for its id."""

    run: str


class RunEnded(Struct):
    """Announce that a run's outcome is stored, so that clients may receive it."""

    run: ExecutionRecord | Job


class NewRole(Struct):
    """Announce that the leader or this scheduler's role may have changed. `deposed` means that it has lost the lead."""

    deposed: bool


class Log(Struct):
    """Write a message to the log. If it reports a bug in DIDA, `bug` is the exception."""

    level: Literal["info", "warn", "error"]
    text: str
    bug: Exception | None = None


Effect = (
    Query
    | StopWaiting
    | Respond
    | TellWorkers
    | Introduce
    | RefreshCatalog
    | DropRun
    | RunEnded
    | NewRole
    | Log
    | Release
)
