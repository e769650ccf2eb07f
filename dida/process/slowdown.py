"""Lengthens the timeouts of a process that has had to queue for a core, since its peers are probably as slow.

This is for waits that have no process to watch. The others use `dida.process.progress_deadline`. It must not be used
for a timeout that decides a failover, or that the user has set.
"""

from __future__ import annotations

from pathlib import Path

SCHEDULER_STATISTICS = Path("/proc/self/schedstat")
"""The Linux file with this process's CPU scheduling statistics.

Its first two numbers are the nanoseconds spent running, and the nanoseconds spent waiting for a core.
"""
MIN_SLOWDOWN = 4.0
"""The least slowdown factor at which timeouts are lengthened. The ordinary timeouts allow for anything less."""
MAX_SLOWDOWN = 15.0


def stretched(seconds: float) -> float:
    """Return a timeout, multiplied by how much slower this process has been than on an idle machine."""
    try:
        running, waiting = map(int, SCHEDULER_STATISTICS.read_bytes().split()[:2])
    except (OSError, ValueError):
        return seconds
    slowdown = 1 + waiting // running if running else 1
    return seconds * min(slowdown, MAX_SLOWDOWN) if slowdown >= MIN_SLOWDOWN else seconds
