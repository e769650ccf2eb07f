"""Indexes of the stored schedules, so that no tick, status or page of a listing has to visit them all."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice, takewhile
from typing import NamedTuple

from sortedcontainers import SortedList, SortedSet

from dida.protocols.wire.durable import ListSchedules
from dida.protocols.wire.periodic import application_of
from dida.scheduler.ledger.store.rows import FAILED, Schedule

MAX_LABELLED_SCHEDULES = 1000
"""The most schedules that have their own label in the metrics."""


class Figures(NamedTuple):
    """What the metrics say about one schedule, or about several in sum."""

    skipped: int = 0
    failing: int = 0
    blocked: int = 0

    def plus(self, other: Figures, sign: int = 1) -> Figures:
        """Return the sum of two sets of figures, or their difference if `sign` is -1."""
        return Figures(*(own + sign * added for own, added in zip(self, other, strict=True)))


_NO_FIGURES = Figures()


class ScheduleIndex:
    """The names of the schedules in order, and their figures. Call `update` after each change of a schedule."""

    def __init__(self) -> None:
        self.periodic: dict[str, Schedule] = {}
        """The schedules of applications' periodic tasks."""
        self.changes = 0
        """A counter that grows whenever the result of `figures` may have changed."""
        self._all = SortedList()
        self._declared = SortedSet()
        self._troubled = SortedSet()
        self._figures: dict[str, Figures] = {}
        """The figures of the schedules that have any other than zero."""
        self._total = _NO_FIGURES
        self._others = _NO_FIGURES
        """The last sum over the schedules without a label."""

    def add(self, schedule: Schedule) -> None:
        """Index a new or loaded schedule."""
        self._all.add(schedule.id)
        self.changes += 1
        self.update(schedule, is_blocked=False)

    def update(self, schedule: Schedule, is_blocked: bool) -> None:
        """Note a change of a schedule."""
        name = schedule.id
        if application_of(schedule.declared_by):
            self.periodic[name] = schedule
        else:
            self.periodic.pop(name, None)
        if not schedule.manual and name not in self._declared:
            self._declared.add(name)
            self.changes += 1

        is_active = schedule.next is not None
        is_failing = is_active and schedule.outcome is not None and schedule.outcome.phase == FAILED
        self._set_figures(name, Figures(schedule.skipped, int(is_failing), int(is_blocked)))

    def remove(self, name: str) -> None:
        """Forget a deleted schedule."""
        self._set_figures(name, _NO_FIGURES)
        self._all.remove(name)
        self._declared.discard(name)
        self.periodic.pop(name, None)
        self.changes += 1

    def _set_figures(self, name: str, figures: Figures) -> None:
        if figures == self._figures.get(name, _NO_FIGURES):
            return
        self._total = self._total.plus(figures).plus(self._figures.pop(name, _NO_FIGURES), -1)
        self.changes += 1
        if figures != _NO_FIGURES:
            self._figures[name] = figures
        if figures.failing or figures.blocked:
            self._troubled.add(name)
        else:
            self._troubled.discard(name)

    def names(self, request: ListSchedules) -> Iterator[str]:
        """Yield the names that a listing asks for in order, regardless of its limit."""
        among = {"": self._all, "declared": self._declared, "troubled": self._troubled}[request.only]
        first = max(request.prefix, request.cursor)
        later = among.irange(first, inclusive=(first != request.cursor, True))
        return takewhile(lambda name: name.startswith(request.prefix), later)

    def _labelled(self) -> Iterator[str]:
        others = (name for name in self._all if name not in self._declared)
        return islice(chain(self._declared, others), MAX_LABELLED_SCHEDULES)

    def figures(self) -> tuple[dict[str, Figures], Figures | None]:
        """Return the figures of the schedules that have a label, and the sum of the others if there are any."""
        labelled = {name: self._figures.get(name, _NO_FIGURES) for name in self._labelled()}
        if len(labelled) == len(self._all):
            return labelled, None
        others = self._total.plus(Figures(*map(sum, zip(*labelled.values(), strict=True))), -1)
        # A counter must not fall when a schedule is deleted, or gets a label.
        lost = Figures(max(0, self._others.skipped - others.skipped))
        self._total, self._others = self._total.plus(lost), others.plus(lost)
        return labelled, self._others
