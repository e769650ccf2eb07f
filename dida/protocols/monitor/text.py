"""Formats a monitor's events as lines of text."""

from __future__ import annotations

from functools import lru_cache

from dida.process.clock import local_time
from dida.protocols.wire.monitor import BLOCKED, Event

_local_time = lru_cache(maxsize=8)(local_time)


def line_of(event: Event) -> str:
    """Return a line such as `12:00:02.337 s3 -> s1  commit #1`."""
    second, millisecond = divmod(int(event.time * 1000), 1000)
    if event.receiver:
        arrow = "-x" if event.kind == BLOCKED else "->"
        return f"{_local_time(second)}.{millisecond:03} {event.sender} {arrow} {event.receiver}  {event.text}"
    return f"{_local_time(second)}.{millisecond:03} {event.sender}  {event.text}"
