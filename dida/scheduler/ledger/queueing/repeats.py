"""Keeps steps that repeat again and again from starving the other runs of their queue.

A step keeps its place for its first repeats. After those it goes to the back whenever it is due, and **each run that
starts in its own place brings one repeat forward to that place.** So repeats take at most every other start while
others wait, they alternate among themselves, and a lone one waits for a single start, however long the backlog.

Only the number in a run's entry changes, so the rule holds wherever runs wait: for a slot, a process or a rate. Nothing
here is stored.
"""

from __future__ import annotations

from itertools import count
from math import inf
from typing import NamedTuple

from sortedcontainers import SortedList

from dida.scheduler.ledger.queueing.lines import rank_of
from dida.scheduler.ledger.store.rows import Job

MAX_REPEATS_IN_PLACE = 3
"""How often a step is repeated before it alternates with the other runs of its queue."""

_Group = tuple[float, str]
"""A rank and, in a fair queue, a queue key."""


class _Place(NamedTuple):
    behind: int
    """The number of the run that the repeat follows."""
    arrival: int
    """Its position among the repeats."""
    job: Job
    group: _Group


class Repeats:
    """The due runs of one queue that have lost their place."""

    def __init__(self) -> None:
        self.places: dict[Job, _Place] = {}
        self._groups: dict[_Group, SortedList] = {}
        self._arrivals = count()

    def number_of(self, job: Job) -> int:
        """Return the number by which a due run is ordered in its queue."""
        place = self.places.get(job)
        return job.number if place is None else place.behind

    def send_back(self, job: Job, newest: int, is_fair: bool) -> None:
        """Put a run behind the one with the number `newest`."""
        self._put(_Place(newest, next(self._arrivals), job, _group_of(job, is_fair)))

    def on_start(self, job: Job, is_fair: bool) -> Job | None:
        """Note that a run starts. Return the repeat that this brings forward, which needs a new entry."""
        if job in self.places:
            self.forget(job)
            return None

        waiting = self._groups.get(_group_of(job, is_fair))
        if not waiting or waiting[-1].behind <= job.number:
            return None
        first: _Place = waiting[waiting.bisect_right((job.number, inf))]
        self._put(first._replace(behind=job.number))
        return first.job

    def forget(self, job: Job) -> None:
        """Note that a run is no longer due."""
        if place := self.places.pop(job, None):
            self._groups[place.group].remove(place)
            if not self._groups[place.group]:
                del self._groups[place.group]

    def _put(self, place: _Place) -> None:
        self.forget(place.job)
        self.places[place.job] = place
        self._groups.setdefault(place.group, SortedList()).add(place)


def _group_of(job: Job, is_fair: bool) -> _Group:
    return rank_of(job), job.fairness_key if is_fair else ""
