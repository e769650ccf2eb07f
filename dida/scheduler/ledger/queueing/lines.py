"""Orders a queue's waiting runs: by priority, and then by arrival or, in a fair queue, round-robin over their keys."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush, heapreplace
from itertools import chain, count
from math import inf

from dida.scheduler.ledger.queueing.epilogues import is_for_any_worker, sends_periodic_task
from dida.scheduler.ledger.store.rows import Job

Entry = tuple[float, int, int, Job]
"""A waiting run's entry in a priority queue: (rank, arrival number, ticket, run).

The lowest rank starts first. A run gets a new ticket number whenever it is queued, so stale entries can be recognized.
"""
Place = tuple[float, int, int, int]
"""The sort key of a priority queue's first entry: (rank, round-robin position of its key, arrival number, ticket).

It decides which of several priority queues has the next run to start.
"""
_Group = tuple[float, str]
"""A rank and a queue key, which identify a group of runs in a fair queue."""
SENDING, ENDING = -inf, -1e18
"""The ranks of two kinds of internal runs, which start before runs of any priority.

`SENDING` is for runs that send a periodic task, and `ENDING` for runs that record how a task ended.
"""


def rank_of(job: Job) -> float:
    """Return a run's rank, which is usually its negated priority. The lowest rank starts first."""
    if is_for_any_worker(job):
        return SENDING if sends_periodic_task(job) else ENDING
    return -job.priority


class KeyOrder:
    """The round-robin order of the keys that have due runs.

    A key goes to the back when it arrives, and whenever it starts a run.
    """

    def __init__(self) -> None:
        self.of: dict[_Group, int] = {}
        self._due: dict[_Group, int] = {}
        self._positions = count(1)

    def add(self, job: Job) -> None:
        """Count a run that has become due."""
        group = rank_of(job), job.fairness_key
        if group not in self._due:
            self.of[group] = next(self._positions)
        self._due[group] = self._due.get(group, 0) + 1

    def remove(self, job: Job, has_started: bool) -> None:
        """Stop counting a run as due. If it has started, move its key to the back."""
        group = rank_of(job), job.fairness_key
        self._due[group] -= 1
        if not self._due[group]:
            del self._due[group], self.of[group]
        elif has_started:
            self.of[group] = next(self._positions)


class ArrivalLine:
    """A priority queue of waiting runs' entries, ordered by rank and then by arrival."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []

    def __bool__(self) -> bool:
        return bool(self._entries)

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries)

    def push(self, entry: Entry) -> None:
        """Add an entry."""
        heappush(self._entries, entry)

    def first(self) -> Entry:
        """Return the first entry without removing it."""
        return self._entries[0]

    def place(self) -> Place:
        """Return the sort key of the first entry."""
        rank, number, ticket, _ = self._entries[0]
        return rank, 0, number, ticket

    def pop(self) -> Entry:
        """Remove and return the first entry."""
        return heappop(self._entries)


class FairLine:
    """A priority queue of waiting runs' entries, ordered by rank, then round-robin by key, then by arrival.

    All instances for one queue share the order of the keys.
    """

    def __init__(self, key_order: KeyOrder) -> None:
        self._positions = key_order.of
        self._groups: dict[_Group, list[Entry]] = {}
        self._order: list[tuple[float, int, _Group]] = []
        """A heap of the groups, each with its last known round-robin position.

        Positions only grow, so they are updated lazily.
        """

    def __bool__(self) -> bool:
        return bool(self._order)

    def __iter__(self) -> Iterator[Entry]:
        return chain.from_iterable(self._groups.values())

    def push(self, entry: Entry) -> None:
        """Add an entry."""
        group = entry[0], entry[3].fairness_key
        if group in self._groups:
            heappush(self._groups[group], entry)
        else:
            self._groups[group] = [entry]
            heappush(self._order, (entry[0], self._positions.get(group, 0), group))

    def first(self) -> Entry:
        """Return the first entry without removing it."""
        return self._groups[self._first_group()][0]

    def place(self) -> Place:
        """Return the sort key of the first entry."""
        rank, number, ticket, _ = self.first()
        return rank, self._order[0][1], number, ticket

    def pop(self) -> Entry:
        """Remove and return the first entry."""
        group = self._first_group()
        entry = heappop(self._groups[group])
        if not self._groups[group]:
            del self._groups[group]
            heappop(self._order)
        return entry

    def _first_group(self) -> _Group:
        while True:
            rank, seen, group = self._order[0]
            position = self._positions.get(group, seen)  # a group without a position has only cancelled runs
            if position == seen:
                return group
            heapreplace(self._order, (rank, position, group))


Line = ArrivalLine | FairLine
