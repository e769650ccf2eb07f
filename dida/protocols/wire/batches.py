"""The batch requests with which a client starts, awaits, cancels or retries many runs at once.

They handle only the simple cases. For every other run, the client must fall back on the single-run request.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct
from msgspec.structs import force_setattr

from dida.base.permissions import Permission
from dida.protocols.wire.call_ids import RepeatableChange
from dida.protocols.wire.messages import Request, Seconds
from dida.protocols.wire.options import ClientId
from dida.protocols.wire.runs import Run

MAX_RUNS = 1000
MAX_OUTPUT = 4096
"""The most characters of one run's output in the reply to `await-runs`. A longer output is left out, not cut."""
MAX_OUTPUTS = 128 * 1024
"""The most characters of all outputs and their shapes together in the reply to `await-runs`."""


class StartRuns(Request, frozen=True):
    usage: ClassVar[str] = "start-runs"
    about: ClassVar[str] = "store durable {runs} in order, up to the first one that must wait or is refused"
    permission: ClassVar[Permission] = Permission.RUNNER
    runs: Annotated[tuple[Run, ...], Meta(max_length=MAX_RUNS)] = ()
    check_queue: ClientId | None = None
    """If given, nothing is stored. The reply is the error that a run in this queue would get now, if any."""
    sent_by: ClientId = ""
    """With `check_queue`, the running task that would send that run."""


class AwaitRuns(Request, frozen=True):
    usage: ClassVar[str] = "await-runs"
    about: ClassVar[str] = "those of {runs} that have ended, as soon as there is one; {timeout: seconds} to wait"
    permission: ClassVar[Permission] = Permission.VIEWER
    runs: Annotated[tuple[str, ...], Meta(max_length=MAX_RUNS)] = ()
    timeout: Seconds = 0.0

    def __post_init__(self) -> None:
        force_setattr(self, "deadline", max(self.deadline, self.timeout))


class CancelRuns(RepeatableChange, frozen=True):
    usage: ClassVar[str] = "cancel-runs"
    about: ClassVar[str] = "cancel durable {runs} in order, up to the first one that is unknown or refused"
    permission: ClassVar[Permission] = Permission.RUNNER
    runs: Annotated[tuple[str, ...], Meta(max_length=MAX_RUNS)] = ()


class RetryRuns(Request, frozen=True):
    usage: ClassVar[str] = "retry-runs"
    about: ClassVar[str] = "retry durable {runs} as cancel-runs cancels them, except for expected errors; {id}"
    permission: ClassVar[Permission] = Permission.RUNNER
    runs: Annotated[tuple[str, ...], Meta(max_length=MAX_RUNS)] = ()
    id: ClientId = ""
    """An idempotency key, which makes the request safe to repeat."""


class ChangedRuns(Struct, frozen=True):
    """The reply to `cancel-runs` and `retry-runs`."""

    changed: list[bool]
    """One flag for each processed run, in the request's order: True if the run was cancelled or retried.

    The list is shorter than the request if processing stopped early. A flag is False if a run to cancel had already
    finished, or if a run to retry had failed with an expected error.
    """


BATCHES = (StartRuns, AwaitRuns, CancelRuns, RetryRuns)
