"""Sorts the open runs by start time, for listings. It sorts lazily, since most runs end before anybody lists them."""

from __future__ import annotations

from collections.abc import Iterator

from sortedcontainers import SortedKeyList

from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.runs.archived import Position, position

MAX_UNSORTED = 2000
"""The most runs that may wait to be sorted. This bounds the work of one listing."""


class StartOrder:
    """The open runs, ordered by start time. A run's `start` must not change while it is in here."""

    def __init__(self) -> None:
        self._sorted = SortedKeyList(key=lambda job: position(job.start, job.id))
        self._unsorted: dict[Job, None] = {}

    def add(self, job: Job) -> None:
        """Note that a run is open."""
        self._unsorted[job] = None
        if len(self._unsorted) > MAX_UNSORTED:
            self._sort()

    def remove(self, job: Job) -> None:
        """Note that a run has ended."""
        if job in self._unsorted:
            del self._unsorted[job]
        else:
            self._sorted.remove(job)

    def back_from(self, first: Position) -> Iterator[Job]:
        """Return the runs at or before the position `first`, newest first."""
        self._sort()
        return iter(self._sorted.irange_key(None, first, reverse=True))

    def _sort(self) -> None:
        if self._unsorted:
            self._sorted.update(self._unsorted)
            self._unsorted.clear()
