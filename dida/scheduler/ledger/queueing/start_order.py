"""The open runs in the order of listings. Most runs end before anybody lists them, so they are sorted in late."""

from __future__ import annotations

from collections.abc import Iterator

from sortedcontainers import SortedKeyList

from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.runs.archived import Position, position

MAX_UNSORTED = 2000
"""This bounds the work that one listing has to make up for."""


class StartOrder:
    """A run's `start` must not change while it is here."""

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
        """Return the runs from that position back."""
        self._sort()
        return iter(self._sorted.irange_key(None, first, reverse=True))

    def _sort(self) -> None:
        if self._unsorted:
            self._sorted.update(self._unsorted)
            self._unsorted.clear()
