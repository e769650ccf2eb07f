"""Finds the schedules that are due, and tells an outage from the leader's own backlog.

Invariant: **a time is as late as the first tick at or after it.** How long the leader then needs to get to that
schedule, because many others are due too, does not count.
"""

from __future__ import annotations

from bisect import bisect_left
from math import inf

from sortedcontainers import SortedList

TICK_RESOLUTION_SECONDS = 0.02
"""The least time between two ticks that are remembered."""
MAX_BACKLOG_SECONDS = 3600.0
"""The seconds for which ticks are remembered. A longer backlog counts as an outage, so that it cannot grow for ever."""


class ScheduleTimers:
    """The next time of each schedule that can start runs."""

    def __init__(self) -> None:
        self._timers = SortedList()
        self._times: dict[str, float] = {}
        self._ticks: list[float] = []
        """The times of the ticks since the earliest timer became due."""
        self._takes_newest = False

    @property
    def earliest(self) -> float:
        """The earliest time of any schedule, or infinity."""
        time: float = self._timers[0][0] if self._timers else inf
        return time

    def set(self, name: str, time: float | None) -> None:
        """Set a schedule's timer, or remove it if `time` is None."""
        old = self._times.get(name)
        if old == time:
            return
        if old is not None:
            self._timers.remove((old, name))
            del self._times[name]
        if time is not None:
            self._timers.add((time, name))
            self._times[name] = time

    def on_tick(self, now: float) -> None:
        """Note that the leader is at work."""
        ticks = self._ticks
        if self.earliest > now or (ticks and now < ticks[-1]):
            ticks.clear()
        if self.earliest <= now and (not ticks or now >= ticks[-1] + TICK_RESOLUTION_SECONDS):
            del ticks[: bisect_left(ticks, max(self.earliest, now - MAX_BACKLOG_SECONDS))]
            ticks.append(now)

    def next_due(self, now: float) -> str | None:
        """Return a schedule that is due, or None.

        The oldest and the newest time take turns, so that a frequent schedule does not wait behind a burst.
        """
        due = self._timers.bisect_left((now, "\U0010ffff"))
        if not due:
            return None
        self._takes_newest = due > 1 and not self._takes_newest and self.backlog_seconds(now) > 0
        name: str = self._timers[due - 1 if self._takes_newest else 0][1]
        return name

    def noticed_at(self, time: float, now: float) -> float:
        """Return the time of the first tick at or after `time`, which has passed."""
        place = bisect_left(self._ticks, time)
        return self._ticks[place] if place < len(self._ticks) else now

    def backlog_seconds(self, now: float) -> float:
        """Return for how long the leader has known of a due time that it has not got to."""
        return now - self.noticed_at(self.earliest, now)
