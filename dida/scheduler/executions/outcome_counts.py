"""Counts the outcomes of ended runs, for the metrics."""

from __future__ import annotations

OUTCOMES = ("done", "failed", "expected", "cancelled")
MAX_TASKS = 100
"""The most tasks that are counted separately. Further ones are counted under "others"."""


class OutcomeCounts:
    """How many runs have ended with each of `OUTCOMES`."""

    def __init__(self) -> None:
        self.totals = dict.fromkeys(OUTCOMES, 0)
        """The counts of all runs, including the calls of workflows."""
        self.by_task: dict[str, dict[str, int]] = {}
        """The counts of outermost runs, by their first task.

        All outcomes of a task appear together, so that Prometheus sees the later ones rise from 0.
        """

    def add(self, outcome: str, task: str, is_outermost: bool) -> None:
        """Count a run."""
        self.totals[outcome] += 1
        if not is_outermost:
            return
        if task not in self.by_task:
            task = task if len(self.by_task) < MAX_TASKS else "others"
            self.by_task.setdefault(task, dict.fromkeys(OUTCOMES, 0))
        self.by_task[task][outcome] += 1
