"""Indexes the durable runs that have their own rows, so that a lookup or a listing reads only the runs that it needs.

The indexes are sorted lists, which take little memory for each run. They are filled lazily, since most runs change
their phase or are compressed before anybody looks for them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from heapq import merge
from itertools import takewhile
from math import inf
from operator import attrgetter
from typing import NamedTuple

from sortedcontainers import SortedKeyList

from dida.protocols.wire.runs import PHASES, TASK_ID
from dida.scheduler.executions.archived import Position, position
from dida.scheduler.ledger.store.origins import source_of
from dida.scheduler.ledger.store.rows import ENDED, Job

MAX_UNSORTED = 2000
"""The most runs that may wait to be sorted. This bounds the work of one lookup."""

_number_of = attrgetter("number")


class Section(NamedTuple):
    """A set of runs that a listing can skip as a whole: the top-level runs in one phase, or the calls in one phase."""

    phase: str
    are_calls: bool


SECTIONS = tuple(Section(phase, are_calls) for phase in PHASES for are_calls in (False, True))


def task_id_of(job: Job) -> str:
    """Return the id that a framework has given to a run, or an empty string."""
    tags = job.options.get("tags")
    return tags.get(TASK_ID, "") if tags and not job.parent else ""


def _position_of(job: Job) -> Position:
    return position(job.start, job.id)


def _sender_key(job: Job) -> tuple[str, int, str]:
    assert job.call is not None
    return job.call.sent_by, *position(job.start, job.id)


def _was_retried(job: Job) -> bool:
    return bool(job.retry_id or job.generation) or any(attempt.retried for attempt in job.failed_attempts)


class JobIndex:
    """Finds the runs that are not compressed, by phase, sender, caller, task id or the beginning of their id.

    A run is found in the lists by its current fields. So change its phase only with `set_phase`, and call
    `before_change` right before changing its `parent`, `call`, `start` or tags. Its `id` and `number` must not change.
    An iterator that a method returns is valid until the next change of any run.
    """

    def __init__(self) -> None:
        self.retried: dict[Job, None] = {}
        """The open runs that had ended before, and so may be archived as failures."""
        self._unsorted: dict[Job, None] = {}
        """The runs that are in none of the lists. Every other run is in exactly those that `_lists_of` names."""
        self._by_id = SortedKeyList(key=attrgetter("id"))
        self._by_task_id = SortedKeyList(key=task_id_of)
        self._by_number = {section: SortedKeyList(key=_number_of) for section in SECTIONS}
        self._open_by_start = {
            section: SortedKeyList(key=_position_of) for section in SECTIONS if section.phase not in ENDED
        }
        self._open_by_sender = SortedKeyList(key=_sender_key)
        self._ended_by_sender = SortedKeyList(key=_sender_key)
        self._ended_calls = SortedKeyList(key=attrgetter("parent", "number"))
        self._epilogues = SortedKeyList(key=source_of)

    # --- changes --------------------------------------------------------------------------------

    def add(self, job: Job) -> None:
        """Index a run that is new or has been loaded."""
        if len(self._unsorted) >= MAX_UNSORTED:
            self._sort()
        self._unsorted[job] = None

        may_be_retried = job.retry_id or job.generation or job.failed_attempts
        if may_be_retried and job.phase not in ENDED and _was_retried(job):
            self.retried[job] = None

    def remove(self, job: Job) -> None:
        """Forget an ended run whose row is deleted."""
        if job in self._unsorted:
            del self._unsorted[job]
        else:
            self._unlist(job)

    def set_phase(self, job: Job, phase: str) -> None:
        """Change a run's phase in memory. This neither stores nor announces the change."""
        if job not in self._unsorted:
            self.before_change(job)

        if phase in ENDED:
            self.retried.pop(job, None)
        elif job.phase in ENDED:
            self.retried[job] = None
        job.phase = phase

    def before_change(self, job: Job) -> None:
        """Take a run out of the sorted lists until the next lookup, so that its indexed fields may change."""
        if job in self._unsorted:
            return
        if len(self._unsorted) >= MAX_UNSORTED:
            self._sort()
        self._unlist(job)
        self._unsorted[job] = None

    def _lists_of(self, job: Job) -> list[SortedKeyList]:
        section, is_open = Section(job.phase, bool(job.parent)), job.phase not in ENDED
        lists = [self._by_id, self._by_number[section]]
        if is_open:
            lists.append(self._open_by_start[section])
        elif job.parent:
            lists.append(self._ended_calls)

        if task_id_of(job):
            lists.append(self._by_task_id)
        if job.call is not None and job.call.sent_by:
            lists.append(self._open_by_sender if is_open else self._ended_by_sender)
            if source_of(job):
                lists.append(self._epilogues)
        return lists

    def _unlist(self, job: Job) -> None:
        for each in self._lists_of(job):
            each.remove(job)

    def _sort(self) -> None:
        for job in self._unsorted:
            for each in self._lists_of(job):
                each.add(job)
        self._unsorted.clear()

    # --- listings -------------------------------------------------------------------------------

    def open_by_start(self, sections: Collection[Section], first: Position) -> Iterator[Job]:
        """Return the open runs in some sections, newest first, from the position `first` on."""
        self._sort()
        lists = (jobs for section, jobs in self._open_by_start.items() if section in sections)
        return merge(*(jobs.irange_key(None, first, reverse=True) for jobs in lists), key=_position_of, reverse=True)

    def open_sent_by(self, sender: str, first: Position) -> Iterator[Job]:
        """Return the open runs that a run has sent, newest first, from the position `first` on."""
        self._sort()
        return iter(self._open_by_sender.irange_key((sender,), (sender, *first), reverse=True))

    def by_number(self, sections: Collection[Section], highest: int | None = None) -> Iterator[Job]:
        """Return the runs in some sections by descending number, from the number `highest` on if that is given."""
        self._sort()
        lists = (self._by_number[section].irange_key(None, highest, reverse=True) for section in sections)
        return merge(*lists, key=_number_of, reverse=True)

    def sent_by(self, sender: str, with_open: bool) -> list[Job]:
        """Return the ended runs that a run has sent, and the open ones if `with_open`, by descending number."""
        self._sort()
        found = list(self._ended_by_sender.irange_key((sender,), (sender, inf)))
        if with_open:
            found += self._open_by_sender.irange_key((sender,), (sender, inf))
        return sorted(found, key=_number_of, reverse=True)

    def ended(self) -> list[Job]:
        """Return the ended runs, by descending number."""
        self._sort()
        found = [job for section, jobs in self._by_number.items() if section.phase in ENDED for job in jobs]
        return sorted(found, key=_number_of, reverse=True)

    # --- lookups --------------------------------------------------------------------------------

    def with_prefix(self, prefix: str) -> Iterator[Job]:
        """Return the runs whose id begins with `prefix`."""
        self._sort()
        return takewhile(lambda job: job.id.startswith(prefix), self._by_id.irange_key(prefix))

    def with_task_id(self, task: str) -> Iterator[Job]:
        """Return the top-level runs to which a framework has given this id."""
        self._sort()
        return iter(self._by_task_id.irange_key(task, task))

    def ended_calls_of(self, flow: str) -> list[Job]:
        """Return a flow's ended calls and compensations, oldest first."""
        self._sort()
        return list(self._ended_calls.irange_key((flow,), (flow, inf)))

    def epilogues_of(self, run: str) -> list[Job]:
        """Return the open and ended epilogues that react to a run, oldest first."""
        self._sort()
        return sorted(self._epilogues.irange_key(run, run), key=_number_of)
