"""What Linux says about processes in /proc. On other systems nothing is known."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable
from contextlib import suppress


def start_time(pid: int) -> str:
    """Return what tells a process from a later one with the same id."""
    return b"".join(_stat(pid)[19:20]).decode()


def resident_memory(pid: int) -> int:
    """Return the bytes of a process that are in memory, or 0."""
    fields = _stat(pid)
    return int(fields[21]) * os.sysconf("SC_PAGE_SIZE") if fields else 0


def kill_with_descendants(pids: Iterable[int]) -> None:
    """Kill processes and all that they have started, even in sessions of their own."""
    doomed = list(pids)
    children = _children() if doomed else {}
    for pid in doomed:
        doomed += children.pop(pid, ())
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)


def _stat(pid: int | str) -> list[bytes]:
    """Return the fields of /proc/PID/stat from the state on, or none if there is no such file."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()
    return []


def _children() -> dict[int, list[int]]:
    """Return the children of every process. Without /proc none are known."""
    found: dict[int, list[int]] = {}
    with suppress(OSError):
        for name in filter(str.isdigit, os.listdir("/proc")):
            if fields := _stat(name):
                found.setdefault(int(fields[1]), []).append(int(name))
    return found
