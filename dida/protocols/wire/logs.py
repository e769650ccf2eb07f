"""The verbs by which clients read what runs have printed and done on one worker."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Counter, Name, Request

STDOUT, STDERR, GAP = "STDOUT", "STDERR", "GAP"
"""The levels of lines that do not come from `logging`. GAP marks a notice that lines are missing."""


class LogLine(Struct, frozen=True, gc=False):
    """A line that a step or a flow has printed or logged. `time` is in seconds since 1970, on its worker's clock."""

    time: float
    level: str
    """A `logging` level such as INFO, or STDOUT, STDERR, or GAP for a notice that lines are missing."""
    text: str
    run: str = ""
    """The run that the step belongs to, which may be a call of a flow."""
    operator: str = ""
    position: int = 0
    worker: str = ""
    attempt: int = 0
    """The step's attempt, or 0 for a line that belongs to none."""


class LogPage(Struct, frozen=True, gc=False):
    """The reply to `logs`."""

    incarnation: str
    """Identifies one start of the worker. If it changes, so does the numbering of the lines."""
    next: int
    """The cursor to send as `after` in the next request."""
    lines: list[LogLine] = []
    missing: int = 0
    """The number of lines before these that are no longer kept."""
    more: bool = False
    since: float = 0.0
    """When the worker started, in seconds since 1970."""


class ReadLogs(Request, frozen=True):
    usage: ClassVar[str] = "logs RUN"
    about: ClassVar[str] = "what a run has printed or logged here: ok {lines, next, missing, more}; {after}"
    permission: ClassVar[Permission] = Permission.VIEWER
    run: Name
    after: Counter = 0


class ReadWorkLog(Request, frozen=True):
    usage: ClassVar[str] = "worklog"
    about: ClassVar[str] = "wait for starts, output and ends: ok {recording, next, events}; {recording, after}"
    permission: ClassVar[Permission] = Permission.VIEWER
    held: ClassVar[bool] = True
    recording: str = ""
    after: Counter = 0
