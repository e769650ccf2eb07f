"""Tracks how long each operator's recent steps took.

The scheduler prefers the worker that has a step's flow in memory only if the step is short.
"""

from __future__ import annotations

SHORT_MS = 50.0
"""The average duration below which an operator's steps count as short, in milliseconds.

Sending a step to the worker that has its flow saves one request. For longer steps, choosing the best worker gains more.
"""
NEWEST_STEP_WEIGHT = 0.25
"""The share of the newest step in an operator's average."""
MAX_OPERATORS = 10_000


class StepTimes:
    """A moving average of each operator's step duration.

    An operator with no finished step yet does not count as short.
    """

    def __init__(self) -> None:
        self._averages: dict[str, float] = {}

    def add(self, operator: str, ms: float) -> None:
        """Note the milliseconds that a step has taken."""
        average = self._averages.get(operator, ms)
        if len(self._averages) >= MAX_OPERATORS:
            self._averages.clear()
        self._averages[operator] = average + NEWEST_STEP_WEIGHT * (ms - average)

    def is_short(self, operator: str) -> bool:
        """Return True if the operator's recent steps were short."""
        return self._averages.get(operator, SHORT_MS) < SHORT_MS
