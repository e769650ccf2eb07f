"""Facts about other processes. psutil is imported on first use, because most runners never need it."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


def start_time(pid: int) -> str:
    """Return a token that distinguishes a process from a later one with the same pid, or "" if it is unknown."""
    # The hash covers the id and the start. Unlike `create_time`, it stays the same when the clock is set.
    return _ask(lambda psutil: str(hash(psutil.Process(pid))), "")


def resident_memory(pid: int) -> int:
    """Return a process's resident memory (RSS) in bytes, or 0 if it is unknown."""
    return _ask(lambda psutil: psutil.Process(pid).memory_info().rss, 0) if pid else 0


def kill_with_descendants(pids: Iterable[int]) -> None:
    """Kill processes and all that they have started, even in sessions of their own."""
    doomed = list(pids)
    children = _children() if doomed else {}
    for pid in doomed:
        doomed += children.pop(pid, ())
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)


def _children() -> dict[int, list[int]]:
    """Return the children of every process that may be inspected."""
    found: dict[int, list[int]] = {}
    pids: list[int] = _ask(lambda psutil: psutil.pids(), [])
    for pid in pids:
        if parent := _parent(pid):
            found.setdefault(parent, []).append(pid)
    return found


def _parent(pid: int) -> int:
    return _ask(lambda psutil: psutil.Process(pid).ppid(), 0)


def _ask(question: Callable[[Any], T], default: T) -> T:
    """Return `question(psutil)`, or `default` if the process is gone or hidden, or descriptors have run out."""
    with suppress(OSError):
        import psutil

        with suppress(psutil.Error):
            return question(psutil)
    return default
