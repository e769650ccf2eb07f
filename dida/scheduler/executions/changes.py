"""Tracks which runs have changed lately, for clients that watch all runs."""

from __future__ import annotations

from collections import OrderedDict
from itertools import takewhile

from attrs import Factory, define

MAX_REMEMBERED_RUNS = 10_000
"""The most runs whose last change is remembered."""


@define
class ChangedRuns:
    """The recently changed runs, ordered by their last change. Each change has a sequence number."""

    number: int = 0
    """The sequence number of the newest change."""
    deletions: int = 0
    """How many requests have deleted runs."""
    _at: OrderedDict[str, int] = Factory(OrderedDict)
    """The number of each run's last change, by run id, newest last."""
    _dropped: int = 0
    """The number of the newest change that is not remembered any more."""

    def note(self, run: str) -> None:
        """Note a change of a run."""
        self.number += 1
        is_known = run in self._at
        self._at[run] = self.number
        if is_known:
            self._at.move_to_end(run)
        elif len(self._at) > MAX_REMEMBERED_RUNS:
            self._dropped = self._at.popitem(last=False)[1]

    def note_deletion(self) -> None:
        """Note that some runs may have been deleted."""
        self.number += 1
        self.deletions += 1

    def after(self, number: int) -> list[str]:
        """Return the ids of the runs that have changed since the change `number`, most recent first."""
        return [run for run, _ in takewhile(lambda each: each[1] > number, reversed(self._at.items()))]

    def has_gap(self, number: int) -> bool:
        """Return True if some changes since the change `number` have been forgotten."""
        return number < self._dropped
