"""Holds back the runs of one queue until the rate limit of their queue key allows another start."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from math import inf

from dida.scheduler.ledger.queueing.lines import Entry
from dida.scheduler.ledger.queueing.rates import Rate, Starts
from dida.scheduler.ledger.store.rows import Job, Queue


class KeyRates:
    """Holds the runs that are waiting for the rate limit of their queue key, with a timer for each key.

    When a key's timer fires, the first waiting run of each operator is released. This way, an operator that lacks a
    worker does not hold up the others. The cost of a start also does not grow with the number of waiting runs.
    """

    def __init__(self, settings: Queue, now: float) -> None:
        self.starts = Starts(now)
        self._settings = settings
        self._waiting: dict[str, dict[str, list[Entry]]] = {}
        """Heaps of the waiting runs' entries, by queue key and then by operator."""
        self._timers: list[tuple[float, str]] = []
        self._timed: set[str] = set()

    @property
    def is_in_use(self) -> bool:
        """True while runs wait here, or the last start of a key is remembered."""
        return bool(self._waiting or self.starts)

    def rate_of(self, job: Job) -> Rate | None:
        """Return the rate limit of a run's key, or None.

        A run that is only resolving the outcome of an interrupted step has none, since it starts no new work.
        """
        if not (self._settings.per_key_rate and job.queue_key) or job.settling:
            return None
        return Rate(self.starts, job.queue_key, self._settings.per_key_rate)

    def is_used_up(self, job: Job, now: float) -> bool:
        """Return True if it is too early for another start with a run's key."""
        rate = self.rate_of(job)
        return rate is not None and rate.opens_at > now

    def hold_back(self, entry: Entry) -> None:
        """Hold a run's entry until the rate limit of its key allows another start."""
        job = entry[3]
        heappush(self._waiting.setdefault(job.queue_key, {}).setdefault(job.operator, []), entry)
        self.watch(job.queue_key)

    def watch(self, key: str) -> None:
        """Set a timer for a key that has waiting runs."""
        if key in self._waiting and key not in self._timed:
            self._timed.add(key)
            heappush(self._timers, (Rate(self.starts, key, self._settings.per_key_rate).opens_at, key))

    @property
    def next_timer(self) -> float:
        """The next time at which a key with waiting runs may start one, or infinity."""
        return self._timers[0][0] if self._timers else inf

    def due(self, now: float) -> Iterator[Entry]:
        """For each key whose timer has fired, remove and yield the first waiting entry of each operator.

        Also forget the last start times of idle keys.
        """
        self.starts.forget_idle(self._settings.per_key_rate, now)
        while self.next_timer <= now:
            _, key = heappop(self._timers)
            self._timed.remove(key)
            yield from self.release(key)

    def release(self, key: str) -> Iterator[Entry]:
        """Remove and yield a key's first waiting entry for each operator."""
        operators = self._waiting.get(key, {})
        for operator, entries in list(operators.items()):
            yield heappop(entries)
            if not entries:
                del operators[operator]
        if not operators:
            self._waiting.pop(key, None)

    def clear(self) -> None:
        """Drop all entries. The times of the last starts stay."""
        self._waiting.clear()
        self._timers.clear()
        self._timed.clear()
