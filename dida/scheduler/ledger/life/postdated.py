"""Keeps timers from firing far too late if they were set while the wall clock was ahead (*postdated* timers).

A timer is stored as a time of day. If the leader's clock was a month ahead when a flow began to sleep for a second, the
flow would sleep for that month once the clock is right. So a wait whose beginning lies in the future also gets a limit
on the monotonic clock: its whole length, counted from now. That is never too early, whichever clock is wrong. Nothing
is stored, so a new leader counts again.
"""

from __future__ import annotations

from math import inf
from typing import Any

from dida.scheduler.ledger.lifecycle import Lifecycle
from dida.scheduler.ledger.store.rows import Postponed
from dida.scheduler.ledger.workflows.flows import DEADLINE_TIMER, Flows

TOLERANCE = 5.0
"""The largest clock error that is ignored, in seconds.

It applies when the clock goes back, and when it differs from the previous leader's clock.
"""
SEARCH_INTERVAL = 60.0
"""The seconds between two searches for postdated timers, as long as any exist.

The search is repeated because a flow's timer may be set again.
"""

Timer = tuple[Any, ...]
"""An entry of `Jobs.timers`: the due time, the run's id, and possibly a command number or a negative marker."""


class PostdatedTimers:
    """Finds the timers that were set while the wall clock was ahead, and makes sure that they still fire.

    Each such timer gets a second deadline (its *limit*) on the monotonic clock. The search runs when a leader takes
    over or the clock goes back, and is repeated while it finds any.
    """

    def __init__(self, jobs: Lifecycle, flows: Flows) -> None:
        self._jobs = jobs
        self._flows = flows
        self._limits: list[tuple[float, Timer]] = []
        """Pairs of a limit on the monotonic clock and its postdated timer. The earliest limit comes last."""
        self._latest_wall = -inf
        self._next_search = -inf

    @property
    def next_limit(self) -> float:
        """The earliest deadline of any postdated timer on the monotonic clock, or infinity."""
        return self._limits[-1][0] if self._limits else inf

    def pop(self, now: float, wall: float) -> Timer | None:
        """Remove and return a timer whose deadline on the monotonic clock has passed, or return None."""
        if wall < self._latest_wall - TOLERANCE or now >= self._next_search:
            self._search(now, wall)
        self._latest_wall = max(self._latest_wall, wall)
        while self._limits and self.next_limit <= now:
            _, timer = self._limits.pop()
            if timer in self._jobs.timers:
                self._jobs.timers.remove(timer)
                return timer
        return None

    def _search(self, now: float, wall: float) -> None:
        limits = {timer: limit for limit, timer in self._limits if timer in self._jobs.timers}
        for timer in self._jobs.timers.irange((wall + TOLERANCE,)):
            began = self._beginning(*timer)
            if began > wall + TOLERANCE:
                limits.setdefault(timer, now + timer[0] - began)
        self._limits = sorted(((limit, timer) for timer, limit in limits.items()), reverse=True)
        self._latest_wall = wall
        self._next_search = now + SEARCH_INTERVAL if limits else inf

    def _beginning(self, until: float, run: str, command: int | None = None) -> float:
        """Return the wall-clock time at which a timer was set. If that is not known, return an earlier time."""
        job = self._jobs.all[run]
        if command == DEADLINE_TIMER:
            return job.began
        if command is not None:
            return self._flows.histories[run].commands[command].time
        postponed = self._jobs.table[Postponed].get(run)
        if postponed is not None:
            return postponed.since
        if job.undoing:  # the times of delayed compensations also keep them in order
            return 0.0
        debounce: float = job.option("debounce") or 0.0
        return min(job.start, until - debounce)
