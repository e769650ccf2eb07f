"""The backlog of signals of a flow that restarts.

A restart rewrites the signals that are unread, so a flow that restarts after each one of many would take quadratic
time. A long backlog therefore waits here, and a signal enters the history only when the flow is waiting for it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from math import inf

from dida.protocols.wire.flows import ENTRY_BYTES, Event
from dida.scheduler.ledger.store.rows import HeldSignal
from dida.scheduler.ledger.store.table import Table

MAX_CARRIED_SIGNALS = 20
"""The most unread signals that a restart copies into the new history."""


def number_of(row: HeldSignal) -> int:
    """Return a signal's place in the order of arrival."""
    return int(row.id.rpartition("/")[2])


class Inbox:
    """The unread signals of one run that are held outside its history.

    Each arrived after the signals of the same name that are in the history.
    """

    def __init__(self, table: Table, run: str) -> None:
        self.signals: dict[str, Event] = {}
        """The held signals, by id."""
        self.bytes = 0
        self._table = table
        self._run = run
        self._by_name: dict[str, deque[HeldSignal]] = {}
        self._number = 0

    def __bool__(self) -> bool:
        return bool(self.signals)

    @property
    def rows(self) -> tuple[HeldSignal, ...]:
        """The ledger rows of the held signals, in the order of arrival."""
        return tuple(sorted((row for rows in self._by_name.values() for row in rows), key=number_of))

    def load(self, row: HeldSignal) -> None:
        """Take note of a stored signal; call it in the order of arrival."""
        self._by_name.setdefault(row.event.name, deque()).append(row)
        self.signals[row.event.id] = row.event
        self.bytes += ENTRY_BYTES + len(row.event.value) + len(row.event.shape)
        self._number = number_of(row)

    def add(self, signal: Event) -> None:
        """Store a signal behind those that are already held."""
        self.load(row := HeldSignal(f"{self._run}/{self._number + 1}", signal))
        self._table.put(row)

    def has(self, name: str, before: float = inf) -> bool:
        """Return True if a signal of that name had arrived by that time."""
        return name in self._by_name and self._by_name[name][0].event.time <= before

    def take(self, names: Iterable[str]) -> Event | None:
        """Remove and return the oldest signal that has one of these names."""
        row = min((self._by_name[name][0] for name in names if name in self._by_name), key=number_of, default=None)
        if row is None:
            return None
        self._by_name[row.event.name].popleft()
        if not self._by_name[row.event.name]:
            del self._by_name[row.event.name]
        del self.signals[row.event.id]
        self.bytes -= ENTRY_BYTES + len(row.event.value) + len(row.event.shape)
        self._table.remove(row)
        return row.event

    def clear(self) -> None:
        """Remove all signals."""
        for name in list(self._by_name):
            while self.take([name]):
                pass
