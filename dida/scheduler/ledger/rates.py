"""Spaces the starts of a queue, a key or an operator evenly.

Nothing here is stored. A new leader assumes that its predecessor has just used every rate, so a failover may cost an
interval, but never causes a burst.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import takewhile
from typing import NamedTuple

SPACING = 1.02
"""Starts are a little further apart than the rate demands, since steps take varying times to reach their target."""
CATCH_UP = 0.02
"""Seconds of unused rate that may be made up for, so that high rates survive the granularity of batches."""


class Starts:
    """The time of the last start under each name. It lies ahead if a start is reserved."""

    def __init__(self, unknown_until: float) -> None:
        self._unknown_until = unknown_until
        self._last: OrderedDict[str, float] = OrderedDict()
        """In the order of their changes, which is nearly that of the times."""

    def __len__(self) -> int:
        return len(self._last)

    def last(self, name: str) -> float:
        """Return the latest time at which the name may have been used."""
        return self._last.get(name, self._unknown_until)

    def set(self, name: str, time: float) -> None:
        """Note a start."""
        self._last[name] = time
        self._last.move_to_end(name)

    def postpone(self, since: float, seconds: float) -> None:
        """Note that the runs which were started at `since` are dispatched so much later."""
        recent = takewhile(lambda name: self._last[name] >= since - CATCH_UP, reversed(self._last))
        for name in list(recent):
            self._last[name] += seconds

    def forget_idle(self, per_second: float, now: float) -> None:
        """Forget the starts that can no longer hold up another one."""
        oldest = now - SPACING / per_second - CATCH_UP if per_second else now
        while self._last and next(iter(self._last.values())) < oldest:
            self._last.popitem(last=False)


class Rate(NamedTuple):
    """One limit that applies to a run."""

    starts: Starts
    name: str
    per_second: float

    @property
    def opens_at(self) -> float:
        """The earliest time of the next start."""
        return self.starts.last(self.name) + SPACING / self.per_second

    def use(self, time: float) -> None:
        """Count a start, which must not be before `opens_at`."""
        due = self.opens_at
        catches_up = time - due < CATCH_UP and 1 / self.per_second < CATCH_UP
        self.starts.set(self.name, due if catches_up else time)

    def count_from(self, time: float) -> None:
        """Note that a run which was started earlier does not execute before that time."""
        if time > self.starts.last(self.name):
            self.starts.set(self.name, time)
