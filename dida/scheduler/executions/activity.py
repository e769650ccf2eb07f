"""Recent throughput, errors and latency, from the outcomes that a scheduler hears of anyway.

Durations are counted in logarithmic buckets, so memory does not grow with the load and percentiles are within 5%.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from itertools import accumulate
from math import log
from typing import Any

from dida.protocols.wire.runs import FAILED
from dida.scheduler.executions.execution_record import ExecutionRecord

POINT_SECONDS, MAX_POINTS = 5.0, 180
"""The seconds per point in the time series of runs, and the most points in it."""
SLOT_SECONDS, WINDOW_SLOTS = 30.0, 10
"""The seconds per slot of the sliding window for step statistics, and the number of complete slots in it.

The window also includes the current slot.
"""
MAX_OPERATORS = 500
"""The most (operator, deployment) pairs that get statistics in one time slot of `SLOT_SECONDS`."""
BUCKET_GROWTH_FACTOR = 1.1
SHORTEST_MS = 0.01


class Tally:
    """The outcomes and durations of some runs or steps."""

    def __init__(self, parts: Iterable[Tally] = ()) -> None:
        self.failed = 0
        self.buckets: defaultdict[int, int] = defaultdict(int)
        for part in parts:
            self.failed += part.failed
            for bucket, count in part.buckets.items():
                self.buckets[bucket] += count

    def add(self, ms: float, failed: bool) -> None:
        self.failed += failed
        self.buckets[round(log(max(ms, SHORTEST_MS), BUCKET_GROWTH_FACTOR))] += 1

    def figures(self, seconds: float) -> dict[str, Any]:
        """Return the counts, the rate per second over a period of `seconds`, and the percentiles."""
        buckets = sorted(self.buckets)
        ranks = list(accumulate(self.buckets[each] for each in buckets))
        count = ranks[-1] if ranks else 0
        p50, p99 = (
            round(BUCKET_GROWTH_FACTOR ** buckets[bisect_left(ranks, q * count)], 4) if count else None
            for q in (0.5, 0.99)
        )
        return {"count": count, "failed": self.failed, "rate": round(count / seconds, 4), "p50_ms": p50, "p99_ms": p99}


class Activity:
    """Statistics of the recently finished runs and steps. `now` is in seconds on a monotonic clock."""

    def __init__(self, now: float) -> None:
        self.reset(now)

    def reset(self, now: float) -> None:
        """Discard the statistics and start afresh. A standby does this, since it misses the leader's runs."""
        self._began = now
        self._runs: dict[int, Tally] = {}
        self._steps: dict[int, dict[tuple[str, str], Tally]] = {}

    def on_end(self, run: ExecutionRecord, now: float) -> None:
        """Count a plain run with its steps, or one step of a durable run."""
        phase = run.phase
        for step in run.steps:
            self.on_step(step.operator, run.code, step.ms, False, now)
        if phase == FAILED and run.failed_at is not None and not (run.awaited or run.postponement):
            self.on_step(run.chain[run.failed_at].operator, run.code, run.current_step_ms(now), True, now)
        if run.durable_step is None:
            self.on_run(phase, run.ms, now)

    def on_run(self, phase: str, ms: float, now: float) -> None:
        """Count a run, unless it was cancelled."""
        point = int((now - self._began) / POINT_SECONDS)
        if point not in self._runs:
            self._runs = {at: old for at, old in self._runs.items() if at >= point - MAX_POINTS} | {point: Tally()}
        if phase != "cancelled":
            self._runs[point].add(ms, phase == FAILED)

    def on_step(self, operator: str, code: str, ms: float, failed: bool, now: float) -> None:
        """Count a step, with all its attempts as one."""
        slot = int((now - self._began) / SLOT_SECONDS)
        if slot not in self._steps:
            self._steps = {at: old for at, old in self._steps.items() if at >= slot - WINDOW_SLOTS} | {slot: {}}
        tallies = self._steps[slot]
        if (tally := tallies.get((operator, code))) is None:
            if len(tallies) >= MAX_OPERATORS:
                return
            tally = tallies[operator, code] = Tally()
        tally.add(ms, failed)

    def report(self, now: float) -> dict[str, Any]:
        """Return the reply to a `stats` request.

        Its time series of runs lists only complete intervals, oldest first.
        """
        age = now - self._began
        point, first = int(age / POINT_SECONDS), max(0, int(age / SLOT_SECONDS) - WINDOW_SLOTS)
        window = max(1.0, age - first * SLOT_SECONDS)
        operators, deployments = defaultdict(list), defaultdict(list)
        for slot in range(first, first + WINDOW_SLOTS + 1):
            for (operator, code), tally in self._steps.get(slot, {}).items():
                operators[operator].append(tally)
                deployments[code].append(tally)
        return {
            "interval": POINT_SECONDS,
            "runs": [
                self._runs.get(at, Tally()).figures(POINT_SECONDS) for at in range(max(0, point - MAX_POINTS), point)
            ],
            "window": round(window, 3),
            "operators": {name: Tally(parts).figures(window) for name, parts in operators.items()},
            "deployments": {code: Tally(parts).figures(window) for code, parts in deployments.items() if code},
        }
