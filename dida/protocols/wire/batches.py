"""The verbs with which a client starts many runs, and waits for many.

Both are shortcuts for `run` and `result`. They answer the simple cases, and leave each of the others to those verbs.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta
from msgspec.structs import force_setattr

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Request, Seconds
from dida.protocols.wire.runs import Run

MAX_RUNS = 1000
MAX_OUTPUT = 4096
"""The most characters of an output that the reply to `await-runs` has."""
MAX_OUTPUTS = 128 * 1024
"""The most characters of all outputs together in the reply to `await-runs`."""


class StartRuns(Request, frozen=True):
    usage: ClassVar[str] = "start-runs"
    about: ClassVar[str] = "store durable {runs} in order, up to the first one that must wait or is refused"
    permission: ClassVar[Permission] = Permission.RUNNER
    runs: Annotated[tuple[Run, ...], Meta(max_length=MAX_RUNS)] = ()


class AwaitRuns(Request, frozen=True):
    usage: ClassVar[str] = "await-runs"
    about: ClassVar[str] = "those of {runs} that have ended, as soon as there is one; {timeout: seconds} to wait"
    permission: ClassVar[Permission] = Permission.VIEWER
    runs: Annotated[tuple[str, ...], Meta(max_length=MAX_RUNS)] = ()
    timeout: Seconds = 0.0

    def __post_init__(self) -> None:
        force_setattr(self, "deadline", max(self.deadline, self.timeout))


BATCHES = (StartRuns, AwaitRuns)
