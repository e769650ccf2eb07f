"""Queues in which conflicting transactions wait for exclusive use of record keys. Workers and the scheduler use them.

Holding a key only avoids wasted work. The storage still checks every commit, so a key may be taken away at any time.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class Ticket(NamedTuple):
    """A transaction's request to hold some keys. Tickets sort oldest first, and `number` makes them unique."""

    start: float
    number: int
    keys: frozenset[str]


class KeyQueues:
    """A queue for each contended key. A ticket gets all of its keys at once, so tickets cannot deadlock."""

    def __init__(self) -> None:
        self._queues: dict[str, list[Ticket]] = {}
        """The tickets for each key, including the one that holds it."""
        self._holders: dict[str, Ticket] = {}

    def __iter__(self) -> Iterator[str]:
        """Iterate over the contended keys, starting with the one that has been contended for the longest."""
        return iter(self._queues)

    def contended(self, keys: Iterable[str]) -> list[str]:
        """Return the given keys that some ticket holds or waits for."""
        return [key for key in keys if key in self._queues]

    def ahead(self, key: str) -> Ticket | None:
        """Return the ticket that holds a key, or else the one that gets it next."""
        return self._holders.get(key) or next(iter(self._queues.get(key, ())), None)

    def exchange(self, old: Ticket | None, new: Ticket | None) -> list[Ticket]:
        """Remove the ticket `old`, add the ticket `new`, and return the tickets that get their keys as a result."""
        changed: set[str] = set()
        if old is not None:
            changed |= old.keys
            self._remove(old)
        if new is not None:
            changed |= new.keys
            for key in new.keys:
                insort(self._queues.setdefault(key, []), new)
        oldest = {self._queues[key][0] for key in self.contended(changed)}
        granted = sorted(filter(self._is_next, oldest))
        for ticket in granted:
            self._holders.update(dict.fromkeys(ticket.keys, ticket))
        return granted

    def _is_next(self, ticket: Ticket) -> bool:
        return all(key not in self._holders and self._queues[key][0] == ticket for key in ticket.keys)

    def _remove(self, ticket: Ticket) -> None:
        for key in ticket.keys:
            self._queues[key].remove(ticket)
            if not self._queues[key]:
                del self._queues[key]
            if self._holders.get(key) == ticket:
                del self._holders[key]
