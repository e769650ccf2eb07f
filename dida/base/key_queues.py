"""The order in which transactions use the records on which they conflict, on a worker and in the ledger.

A turn only avoids wasted work. The storage still checks every commit, so a turn may end at any time.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple


class Ticket(NamedTuple):
    """A transaction's request for a turn on some keys. Tickets sort oldest first, and `number` makes them unique."""

    start: float
    number: int
    keys: frozenset[str]


class KeyQueues:
    """A queue for each contended key. A ticket gets all of its keys at once, so turns cannot deadlock."""

    def __init__(self) -> None:
        self._queues: dict[str, list[Ticket]] = {}
        """The tickets for each key, including the one that holds it."""
        self._holders: dict[str, Ticket] = {}

    def __iter__(self) -> Iterator[str]:
        """Yield the contended keys, first those that have been so for the longest."""
        return iter(self._queues)

    def contended(self, keys: Iterable[str]) -> list[str]:
        """Return those of the keys that a ticket holds or waits for."""
        return [key for key in keys if key in self._queues]

    def ahead(self, key: str) -> Ticket | None:
        """Return the ticket that holds a key, or else the one that gets it next."""
        return self._holders.get(key) or next(iter(self._queues.get(key, ())), None)

    def exchange(self, old: Ticket | None, new: Ticket | None) -> list[Ticket]:
        """Remove one ticket and add another, and return the tickets whose turn begins."""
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
