"""The entries of the work log, which shows each attempt's start, output and end."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Kind = Literal["started", "output", "succeeded", "failed", "postponed", "interrupted"]


class WorkEvent(Struct, frozen=True, omit_defaults=True, gc=False):
    """Something that has happened to a step or a flow. `time` is in seconds since 1970."""

    time: float
    event: Kind
    run: str
    operator: str
    position: int | None = None
    attempt: int | None = None
    root: str = ""
    """The id of the outermost run, unless that is this run itself."""
    level: str = ""
    """The level of a line of output, as in `LogLine`."""
    text: str = ""
    """A line of output, or the reason why the attempt has not succeeded."""
    seconds: float | None = None
    traceback: str = ""
    logged_traceback: str = ""
    """The traceback, sent here instead of in `traceback` if the attempt's output already contains it."""


class WorkPage(Struct, frozen=True, gc=False):
    """The reply to `worklog`."""

    recording: str
    """The id of the worker's current recording. It changes after a restart, or after a while without readers."""
    next: int
    """The cursor to send as `after` in the next request."""
    events: list[WorkEvent] = []
    missing: int = 0
    """The number of events before these that are no longer kept."""
    more: bool = False
