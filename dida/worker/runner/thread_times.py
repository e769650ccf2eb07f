"""Reads how long this process's threads have run and have waited for a CPU. Outside Linux, all times are zero."""

from __future__ import annotations

from threading import get_native_id, local
from typing import NamedTuple

MAX_READING_AGE_SECONDS = 0.25
"""How many seconds a thread's last reading is reused as the baseline for new measurements."""


class ThreadTimes(NamedTuple):
    """The seconds for which a thread has run, and for which it was ready to run but had no core."""

    running: float = 0.0
    starved: float = 0.0


def thread_times(native_id: int) -> ThreadTimes:
    """Return the times of one of this process's threads."""
    try:
        with open(f"/proc/self/task/{native_id}/schedstat", "rb") as file:
            running, starved = file.read().split()[:2]
        return ThreadTimes(int(running) / 1e9, int(starved) / 1e9)
    except (OSError, ValueError):
        return ThreadTimes()


class Starvation(NamedTuple):
    """Measures how long a thread has waited for a CPU since `began`."""

    native_id: int
    before: float
    began: float

    @property
    def seconds(self) -> float:
        """The time that the thread has waited for a CPU so far. Any thread may read it."""
        return max(0.0, thread_times(self.native_id).starved - self.before)


class StarvationMeter(local):
    """Starts measurements of how long the calling thread waits for a CPU.

    A thread's recent reading is reused as the baseline, because a new reading costs more than a short call.
    """

    _latest: Starvation | None = None

    def start(self, now: float) -> Starvation:
        """Begin to measure the calling thread."""
        if self._latest is None or now > self._latest.began + MAX_READING_AGE_SECONDS:
            native_id = get_native_id()
            self._latest = Starvation(native_id, thread_times(native_id).starved, now)
        return self._latest
