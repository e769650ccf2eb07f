"""Enforces rate limits by evenly spacing the starts of a queue, a key or an operator.

To avoid a burst after a failover, a new leader assumes that its predecessor has just started a run. For that it waits
one interval, but at most `MAX_FAILOVER_PAUSE_SECONDS`. For slower rates, the last start is stored
(`dida.scheduler.ledger.life.stored_starts`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import takewhile
from math import inf
from typing import NamedTuple

INTERVAL_FACTOR = 1.02
"""A safety factor on the interval between two rate-limited starts.

Steps take varying times to reach the service that the limit protects, so they could otherwise arrive too close
together.
"""
CATCH_UP_SECONDS = 0.02
"""How late a start may be without delaying the following starts, in seconds.

Runs start in batches, so without this tolerance a high rate could not be reached. Lower rates do not use it.
"""
MAX_FAILOVER_PAUSE_SECONDS = 3.0
"""The longest time that a new leader waits in case its predecessor has just started a rate-limited run.

A rate limit with a longer interval is called *slow*. For a slow limit, the last start time is stored, so a new leader
may wait longer.
"""


class Starts:
    """The time of the last start under each rate limit, by name. A reserved start has a time in the future."""

    def __init__(self, unknown_until: float) -> None:
        self.held: dict[str, float] = {}
        """For each rate limit, the time until which it is reserved for one run.

        See `dida.scheduler.ledger.queueing.bookings`.
        """
        self.store: Callable[[str, float, float], None] = lambda name, time, interval: None
        """A callback that stores the last start under a slow rate limit, so that it survives a failover.

        It takes the limit's name, the start time and the interval. With an interval of 0, it only corrects a start that
        is already stored.
        """
        self.unknown_until = unknown_until
        self._inherited: dict[str | None, float] = {}
        """The starts that earlier leaders made, by name. The entry under None applies to every name."""
        self._last_inherited = -inf
        self._last: OrderedDict[str, float] = OrderedDict()
        """The last start under each name, least recently set first, which is nearly the order of the times."""

    def __len__(self) -> int:
        return len(self._last)

    def last(self, name: str) -> float:
        """Return the time of the last known start under the rate limit `name`."""
        if name in self._last:
            return self._last[name]
        return max(self._inherited.get(name, -inf), self._inherited.get(None, -inf))

    def next(self, name: str, interval: float) -> float:
        """Return the earliest time of the next start under the rate limit `name`, given its `interval`."""
        if name in self._last:
            return self._last[name] + interval
        return max(self.last(name) + interval, self.unknown_until + min(interval, MAX_FAILOVER_PAUSE_SECONDS))

    def inherit(self, name: str | None, time: float) -> None:
        """Record that an earlier leader started a run at `time`. That leader may also have started later runs."""
        self._inherited[name] = max(time, self._inherited.get(name, time))
        self._last_inherited = max(time, self._last_inherited)

    def set(self, name: str, time: float) -> None:
        """Set the time of the last start under the rate limit `name`."""
        self._last[name] = time
        self._last.move_to_end(name)

    def postpone(self, since: float, seconds: float) -> None:
        """Move the recent start times later by up to `seconds`.

        Call this when the runs that were started at the time `since` are sent to workers `seconds` late.
        """
        recent = takewhile(lambda name: self._last[name] >= since - CATCH_UP_SECONDS, reversed(self._last))
        latest = (
            since + seconds + MAX_FAILOVER_PAUSE_SECONDS
        )  # a start that was noted during the delay includes it already
        for name in list(recent):
            limit = max(self._last[name], latest)
            self._last[name] += seconds
            self._last[name] = min(self._last[name], limit)
            self.store(name, self._last[name], 0.0)

    def forget_idle(self, per_second: float, now: float) -> None:
        """Forget the start times that are too old to delay another start at the rate `per_second`."""
        oldest = now - INTERVAL_FACTOR / per_second - CATCH_UP_SECONDS if per_second else now
        while self._last and next(iter(self._last.values())) < oldest:
            self._last.popitem(last=False)
        if self._inherited and self._last_inherited < oldest:
            self._inherited.clear()


class Rate(NamedTuple):
    """One rate limit that applies to a run: that of its queue, its key or its operator."""

    starts: Starts
    name: str
    per_second: float

    @property
    def interval(self) -> float:
        """The seconds between two starts."""
        return INTERVAL_FACTOR / self.per_second

    @property
    def spaced_at(self) -> float:
        """The earliest time of the next start, going only by the interval since the last start.

        This applies to a run that has reserved the rate limit. Other runs wait for `opens_at`.
        """
        return self.starts.next(self.name, self.interval)

    @property
    def opens_at(self) -> float:
        """The earliest time of the next start for a run that has not reserved the rate."""
        return max(self.spaced_at, self.starts.held.get(self.name, -inf))

    def use(self, time: float) -> None:
        """Record that a run starts at `time`, which must not be before `spaced_at`."""
        due = self.spaced_at
        catches_up = time - due < CATCH_UP_SECONDS and 1 / self.per_second < CATCH_UP_SECONDS
        self.starts.set(self.name, due if catches_up else time)
        self.store_if_slow()

    def count_from(self, time: float) -> None:
        """Count the interval to the next start from `time`, if that is later than the last start.

        This is for a run that was already counted as started, but will not execute before `time`.
        """
        if time > self.starts.last(self.name):
            self.starts.set(self.name, time)
            self.store_if_slow()

    def store_if_slow(self) -> None:
        """Store the time of the last start in the ledger, if the rate is slow.

        A rate is slow if its interval exceeds `MAX_FAILOVER_PAUSE_SECONDS`.
        """
        if self.interval > MAX_FAILOVER_PAUSE_SECONDS and (last := self.starts.last(self.name)) > -inf:
            self.starts.store(self.name, last, self.interval)
