"""Lets a run that is subject to several rate limits reserve (*book*) them all at once.

Otherwise the run could starve, because other runs keep using up one limit or another.

A run misses a chance when it is next for its slowest rate, and a faster one is used up just then. After a few misses it
books all its rates for the moment at which the last one opens. Booking only when the slowest one is open means that no
rate waits for longer than an interval of a faster one. Nothing here is stored.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from dida.scheduler.ledger.queueing.rates import Rate
from dida.scheduler.ledger.store.rows import Job

MAX_MISSED_STARTS, MAX_STARVATION_SECONDS = 8, 30.0
"""How long a run must starve before it may reserve its rate limits: a number of missed starts, or a time.

The time counts from the first miss, and applies only after a second miss. Reserving sooner would be wasteful, since a
reservation leaves the limits briefly unused. Most runs find all their limits free by chance before then.
"""
MIN_BOOKING_SECONDS = 0.1
"""The shortest time for which a booking stays valid, in seconds."""


class Booking(NamedTuple):
    """A reservation of the rate limits `rates` for one run, valid from `time` to `until`.

    It expires unused if the run gets no queue slot or no worker in that period.
    """

    time: float
    until: float
    rates: Sequence[Rate]


class _Missed(NamedTuple):
    chances: int
    since: float
    last: float
    """The time of the run's latest missed chance to start, which is when its slowest rate limit allowed a start."""


class Bookings:
    """The rate reservations of one queue's runs. Each rate has at most one."""

    def __init__(self) -> None:
        self.open: dict[Job, Booking] = {}
        self._missed: dict[Job, _Missed] = {}

    def has_waited_enough(self, job: Job, rates: Sequence[Rate], now: float) -> bool:
        """Count a run's missed chance to start, and return True if the run may now reserve its rate limits.

        A run misses a chance when its slowest limit allows a start, but another limit does not. It may reserve only at
        such a moment, after enough misses, and if none of its limits is reserved already.
        """
        interval = max(rate.interval for rate in rates)
        slowest = next((rate for rate in rates if rate.interval == interval and rate.opens_at <= now), None)
        if slowest is None or not now < max(rate.opens_at for rate in rates) <= now + interval:
            return False
        missed = self._missed.setdefault(job, _Missed(1, now, slowest.spaced_at))
        if missed.last != slowest.spaced_at:
            missed = self._missed[job] = _Missed(missed.chances + 1, missed.since, slowest.spaced_at)
        is_starving = missed.chances >= MAX_MISSED_STARTS or (
            missed.chances > 1 and now >= missed.since + MAX_STARVATION_SECONDS
        )
        return is_starving and not any(rate.name in rate.starts.held for rate in rates)

    def book(self, job: Job, rates: Sequence[Rate]) -> None:
        """Reserve the next start of each rate for a run."""
        time = max(rate.opens_at for rate in rates)
        until = time + max(MIN_BOOKING_SECONDS, min(rate.interval for rate in rates))
        self.open[job] = Booking(time, until, rates)
        for rate in rates:
            rate.starts.held[rate.name] = until

    def due(self, now: float) -> Iterator[Job]:
        """Yield the runs that can use their reservation now.

        The rate limits are checked again, since a retry may have used up one of them meanwhile.
        """
        for job, booking in self.open.items():
            if now < booking.until and all(rate.spaced_at <= now for rate in booking.rates):
                yield job

    def next_change(self, now: float) -> float:
        """Return the next time at which a booking begins or lapses."""
        return min((each.time if each.time > now else each.until for each in self.open.values()), default=inf)

    def expire(self, now: float) -> None:
        """Drop the bookings that have lapsed."""
        for job in [job for job, booking in self.open.items() if booking.until <= now]:
            self.forget(job)

    def forget(self, job: Job) -> None:
        """Cancel a run's booking, and reset its count of missed starts."""
        self._missed.pop(job, None)
        if booking := self.open.pop(job, None):
            for rate in booking.rates:
                del rate.starts.held[rate.name]

    def clear(self) -> None:
        """Cancel all bookings."""
        for job in list(self.open):
            self.forget(job)
