"""Spaces the starts of a queue, a key or an operator evenly.

A new leader waits for one interval, in case its predecessor has just used a rate, but for no more than MAX_PAUSE. The
starts of slower rates are stored (`dida.scheduler.ledger.life.stored_starts`). So a failover never causes a burst.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import takewhile
from math import inf
from typing import NamedTuple

SPACING = 1.02
"""Starts are a little further apart than the rate demands, since steps take varying times to reach their target."""
CATCH_UP = 0.02
"""Seconds of unused rate that may be made up for, so that high rates survive the granularity of batches."""
MAX_PAUSE = 3.0
"""The most seconds that a new leader costs a rate. A rate with a longer interval is *slow*."""


class Starts:
    """The time of the last start under each name. It lies ahead if a start is reserved."""

    def __init__(self, unknown_until: float) -> None:
        self.held: dict[str, float] = {}
        """Until when each name is kept for one run (`dida.scheduler.ledger.queueing.bookings`)."""
        self.store: Callable[[str, float, float], None] = lambda name, time, interval: None
        """Takes a start of a slow rate. Without an interval, it only corrects one that is stored."""
        self.unknown_until = unknown_until
        self._inherited: dict[str | None, float] = {}
        """The starts of earlier leaders. That under None stands for any name."""
        self._last_inherited = -inf
        self._last: OrderedDict[str, float] = OrderedDict()
        """In the order of their changes, which is nearly that of the times."""

    def __len__(self) -> int:
        return len(self._last)

    def last(self, name: str) -> float:
        """Return the time of the name's last known start."""
        if name in self._last:
            return self._last[name]
        return max(self._inherited.get(name, -inf), self._inherited.get(None, -inf))

    def next(self, name: str, interval: float) -> float:
        """Return the earliest time that is far enough from the name's last start."""
        if name in self._last:
            return self._last[name] + interval
        return max(self.last(name) + interval, self.unknown_until + min(interval, MAX_PAUSE))

    def inherit(self, name: str | None, time: float) -> None:
        """Note a start of an earlier leader, which need not have been its last."""
        self._inherited[name] = max(time, self._inherited.get(name, time))
        self._last_inherited = max(time, self._last_inherited)

    def set(self, name: str, time: float) -> None:
        """Note a start."""
        self._last[name] = time
        self._last.move_to_end(name)

    def postpone(self, since: float, seconds: float) -> None:
        """Note that the runs which were started at `since` are dispatched so much later."""
        recent = takewhile(lambda name: self._last[name] >= since - CATCH_UP, reversed(self._last))
        latest = since + seconds + MAX_PAUSE  # a start that was noted during the delay includes it already
        for name in list(recent):
            limit = max(self._last[name], latest)
            self._last[name] += seconds
            self._last[name] = min(self._last[name], limit)
            self.store(name, self._last[name], 0.0)

    def forget_idle(self, per_second: float, now: float) -> None:
        """Forget the starts that can no longer hold up another one."""
        oldest = now - SPACING / per_second - CATCH_UP if per_second else now
        while self._last and next(iter(self._last.values())) < oldest:
            self._last.popitem(last=False)
        if self._inherited and self._last_inherited < oldest:
            self._inherited.clear()


class Rate(NamedTuple):
    """One limit that applies to a run."""

    starts: Starts
    name: str
    per_second: float

    @property
    def interval(self) -> float:
        """The seconds between two starts."""
        return SPACING / self.per_second

    @property
    def spaced_at(self) -> float:
        """The earliest time of the next start, for a run that has booked it."""
        return self.starts.next(self.name, self.interval)

    @property
    def opens_at(self) -> float:
        """The earliest time of the next start, for any other run."""
        return max(self.spaced_at, self.starts.held.get(self.name, -inf))

    def use(self, time: float) -> None:
        """Count a start, which must not be before `spaced_at`."""
        due = self.spaced_at
        catches_up = time - due < CATCH_UP and 1 / self.per_second < CATCH_UP
        self.starts.set(self.name, due if catches_up else time)
        self.store_if_slow()

    def count_from(self, time: float) -> None:
        """Note that a run which was started earlier does not execute before that time."""
        if time > self.starts.last(self.name):
            self.starts.set(self.name, time)
            self.store_if_slow()

    def store_if_slow(self) -> None:
        """Have the last start stored, unless a new leader waits for a whole interval anyway."""
        if self.interval > MAX_PAUSE and (last := self.starts.last(self.name)) > -inf:
            self.starts.store(self.name, last, self.interval)
