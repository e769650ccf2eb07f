"""How often operators have run and failed, and how long they have taken, as read from the entries of ended runs.

Times are counted in histograms, so that a client can add up the pages of a long period.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil

from msgspec import Struct

from dida.base import decoding


class _Step(Struct):
    operator: str
    ms: float
    start: float = 0.0


class _Outcome(Struct):
    steps: list[_Step] = []
    ms: float = 0.0
    start: float = 0.0
    began: float = 0.0
    operator: str = ""
    """The operator that has failed."""


class _Detail(Struct):
    """The part of an archived run's detail that the statistics need."""

    outcome: _Outcome
    due: float | None = 0.0


_decode_detail = decoding.decoder(_Detail).decode
_FAILED, _RUNNING, _QUEUED = "f", "r", "q"


class Times(Struct):
    """The statistics of one operator. The histograms count milliseconds, rounded to two significant digits."""

    failures: int = 0
    running: dict[str, int] = {}
    queued: dict[str, int] = {}

    def merge(self, other: Times) -> None:
        """Add the counts of `other` to these."""
        self.failures += other.failures
        for histogram, more in ((self.running, other.running), (self.queued, other.queued)):
            for ms, count in more.items():
                histogram[ms] = histogram.get(ms, 0) + count

    def report(self) -> dict[str, float | None]:
        """Return the counts and percentiles."""
        return {
            "runs": sum(self.running.values()),
            "failures": self.failures,
            "p50_ms": _percentile(self.running, 50),
            "p95_ms": _percentile(self.running, 95),
            "queue_p50_ms": _percentile(self.queued, 50),
            "queue_p95_ms": _percentile(self.queued, 95),
        }


class TimesPage(Struct, omit_defaults=True):
    """The reply to `operator-times`. `next` is the cursor of the following page."""

    operators: dict[str, Times] = {}
    next: tuple[int, int, int] | None = None
    warning: str = ""

    def of(self, operator: str) -> Times:
        """Return an operator's statistics, creating them if necessary."""
        if operator not in self.operators:
            self.operators[operator] = Times()
        return self.operators[operator]

    def add(self, detail: str) -> None:
        """Count the steps of a successful or failed run."""
        for sample in samples(detail):
            self.add_sample(sample)

    def add_sample(self, sample: str, count: int = 1) -> None:
        """Add one encoded measurement to the statistics, `count` times. The function `samples` produces these texts."""
        bucket, _, operator = sample[1:].partition(" ")
        times = self.of(operator)
        if sample[0] == _FAILED:
            times.failures += count
        else:
            histogram = times.running if sample[0] == _RUNNING else times.queued
            histogram[bucket] = histogram.get(bucket, 0) + count


def samples(detail: str) -> list[str]:
    """Return the measurements that an archived run adds to the statistics, as short texts that archives store.

    Each text has a letter for its kind, a histogram bucket if it is a duration, a space, and the operator's name. The
    run's time in the queue is attributed to its first operator.
    """
    entry = _decode_detail(detail)
    run, steps = entry.outcome, entry.outcome.steps
    found = []
    if run.operator:
        steps.append(_Step(run.operator, run.ms - sum(step.ms for step in steps)))
        found.append(f"{_FAILED} {run.operator}")
    found += [_sample(_RUNNING, step.ms, step.operator) for step in steps]
    if steps and entry.due is not None and (began := run.began or steps[0].start):
        found.append(_sample(_QUEUED, 1000 * (began - max(run.start, entry.due)), steps[0].operator))
    return found


def _sample(figure: str, ms: float, operator: str) -> str:
    return f"{figure}{max(0.0, round(ms, 1)):.2g} {operator}"


def _percentile(histogram: Mapping[str, int], percent: int) -> float | None:
    rank = ceil(sum(histogram.values()) * percent / 100)
    for bucket in sorted(histogram, key=float):
        rank -= histogram[bucket]
        if rank <= 0:
            return float(bucket)
    return None
