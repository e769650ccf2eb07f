"""What the kernel knows about the threads of this process. Only Linux tells, so elsewhere all times are zero."""

from __future__ import annotations

from threading import get_native_id, local
from typing import NamedTuple

REREAD_AFTER = 0.25
"""The seconds for which a thread's last reading serves as the start of a further measurement."""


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
    """Measures for how long a thread has had no core since `began`."""

    native_id: int
    before: float
    began: float

    @property
    def seconds(self) -> float:
        """The time so far. Any thread may read it."""
        return max(0.0, thread_times(self.native_id).starved - self.before)


class StarvationMeter(local):
    """Starts measurements. Short calls share one reading, which would cost more than they do."""

    _latest: Starvation | None = None

    def start(self, now: float) -> Starvation:
        """Begin to measure the calling thread."""
        if self._latest is None or now > self._latest.began + REREAD_AFTER:
            native_id = get_native_id()
            self._latest = Starvation(native_id, thread_times(native_id).starved, now)
        return self._latest
