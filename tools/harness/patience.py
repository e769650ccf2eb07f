"""The harness's default deadline, which tells a busy machine from a stuck test."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

SAMPLE_SECONDS = 1.0
MAX_STRETCH = 10
"""The longest wait on a busy machine, as a multiple of its usual length."""


def processes_per_core() -> float:
    """Return how many threads are ready to run for each core, apart from the caller."""
    try:
        ready = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1
    except OSError:
        return os.getloadavg()[0] / (os.cpu_count() or 1)
    return ready / (os.cpu_count() or 1)


class Patience:
    """A deadline whose clock runs only as fast as a process that computes would advance.

    With four ready threads for each core, a second counts as a quarter. A node's heartbeats use CPU time even when it
    is stuck, so that time says nothing about a test's progress.
    """

    def __init__(
        self,
        seconds: float,
        clock: Callable[[], float] = time.monotonic,
        load: Callable[[], float] = processes_per_core,
    ) -> None:
        self._left = seconds
        self._clock = clock
        self._load = load
        self._sampled_at = clock()

    def has_run_out(self) -> bool:
        """Return True once the deadline has passed. Call this often, since it samples the load."""
        elapsed = self._clock() - self._sampled_at
        if elapsed >= min(SAMPLE_SECONDS, self._left):
            self._sampled_at += elapsed
            self._left -= elapsed / min(max(self._load(), 1.0), MAX_STRETCH)
        return self._left <= 0
