"""The counters, gauges and histograms of a node. They are plain numbers that are read only on request."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import NamedTuple

BUCKET_BOUNDS = (0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0)
"""The default upper bounds of a histogram's buckets, in seconds. One more bucket has no bound."""
LONG_BUCKET_BOUNDS = tuple(sorted((*BUCKET_BOUNDS, 30.0, 300.0, 900.0, 3600.0, 21_600.0, 86_400.0)))
"""The upper bounds of the histogram buckets for the durations of runs and steps, in seconds."""


class Durations:
    """A histogram that counts durations in Prometheus buckets."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...] = BUCKET_BOUNDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        """The number of durations in each bucket."""
        self.total = 0.0
        """The sum of all durations, in seconds."""

    def add(self, seconds: float) -> None:
        """Record one duration."""
        self.counts[bisect_left(self.bounds, seconds)] += 1
        self.total += seconds

    def with_short(self, number: int) -> Durations:
        """Return a copy with `number` more durations in the first bucket, for events too short to measure."""
        other = Durations(self.bounds)
        other.counts = [self.counts[0] + number, *self.counts[1:]]
        other.total = self.total
        return other


Labels = Mapping[str, str]


class Metric(NamedTuple):
    """A Prometheus metric, with a value for each set of labels. `name` lacks the prefix `dida_`."""

    name: str
    about: str
    values: Iterable[tuple[Labels, float | Durations]]
    counter: bool = False
    """True for a counter, whose value never decreases."""
    is_reused: bool = False
    """True if the node yields this very object until its values change, so that its text can be cached."""


def gauge(name: str, about: str, value: float) -> Metric:
    """Return a metric with one value that may fall."""
    return Metric(name, about, [({}, value)])


def counter(name: str, about: str, value: float) -> Metric:
    """Return a metric with one value that never falls."""
    return Metric(name, about, [({}, value)], counter=True)
