"""A clock that stands still while the scheduler gets no CPU, so that it does not blame others for its own delay."""

from __future__ import annotations

MAX_TICK_GAP_SECONDS = 0.5
"""The longest normal gap between two clock ticks, in seconds. Any excess counts as a stall.

Ticks are due every quarter of a second.
"""


class AwakeClock:
    """Counts the seconds for which this process was not stalled, and so could hear its peers. `now` is monotonic."""

    def __init__(self, now: float) -> None:
        self._ticked = now
        self._seconds = 0.0

    def read(self, now: float) -> float:
        """Return the seconds since the clock was made, less all stalls."""
        return self._seconds + min(now - self._ticked, MAX_TICK_GAP_SECONDS)

    def tick(self, now: float) -> float:
        """Note that the process is running. Return the seconds of the stall since the last tick, usually 0."""
        stalled = max(0.0, now - self._ticked - MAX_TICK_GAP_SECONDS)
        self._seconds, self._ticked = self.read(now), now
        return stalled
