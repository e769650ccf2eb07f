"""Counts the steps that need a label, so that no more of them start than the workers with that label have threads.

The others stay in their queue without a slot. Nothing here is stored.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from dida.ledger.effects import LedgerEnvironment
from dida.ledger.rows import Job


class LabelledSteps:
    """`code` returns the current deployment, which a run gets when it starts."""

    def __init__(self, environment: LedgerEnvironment, code: Callable[[], str]) -> None:
        self._environment = environment
        self._code = code
        self._running: dict[Job, str] = {}
        self._counts: Counter[str] = Counter()

    def label_of(self, job: Job) -> str:
        """Return the label that a run's current step needs, if any."""
        return self._environment.catalog.of(self._code() if job.code is None else job.code).label_of(job.operator)

    def free(self, label: str) -> int:
        """Return how many more steps with a label may start."""
        return self._environment.labelled_threads(label) - self._counts[label]

    def lacking(self, job: Job) -> str:
        """Return the label of a run's current step if there is no room for it."""
        return label if (label := self.label_of(job)) and self.free(label) <= 0 else ""

    def on_launch(self, job: Job) -> None:
        """Count a run's current step."""
        self.on_end(job)
        if label := self.label_of(job):
            self._running[job] = label
            self._counts[label] += 1

    def on_end(self, job: Job) -> None:
        """Stop counting a run's step."""
        if label := self._running.pop(job, ""):
            self._counts[label] -= 1

    def obstacle(self, label: str) -> str:
        """Return in words what a step with a label waits for."""
        some = self._environment.labelled_threads(label)
        return f"a free thread of a worker with the label {label}" if some else f"a worker with the label {label}"
