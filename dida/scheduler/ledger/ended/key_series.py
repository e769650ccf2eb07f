"""Stores `Key` rows of one purpose and lifetime, and compresses the older ones."""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from math import inf

from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.packs import Packs
from dida.scheduler.ledger.store.rows import Key
from dida.scheduler.ledger.store.table import Table

ROW_BYTES = 400
"""The bytes of overhead per uncompressed key, which count towards its size along with its text."""
MAX_KEYS_PER_TICK = 1000
"""About the most keys that one call deletes, and the most that it compresses."""


class KeySeries:
    """`Key` rows that have the same lifetime, so that they expire in the order in which they were made."""

    def __init__(self, table: Table, environment: LedgerEnvironment, kind: str, seconds: float) -> None:
        self.seconds = seconds
        self.packs = Packs(table, environment, kind, Key, lambda key: (key.id,), lambda key: key.until)
        self._table = table
        self._environment = environment
        self._rows: OrderedDict[str, Key] = OrderedDict()
        """The keys that are not packed yet, oldest first. All are newer than those in packs."""
        self._row_bytes = 0

    @property
    def bytes(self) -> int:
        """The approximate size of all its keys."""
        return self._row_bytes + self.packs.bytes

    @property
    def oldest(self) -> float:
        """The creation time of the next key to drop, or infinity. A pack has the time of its newest key."""
        if pack := self.packs.oldest():
            return pack.time - self.seconds
        return next((row.until - self.seconds for row in self._rows.values()), inf)

    def find(self, id: str) -> Key | None:
        """Return the key with that id, even if it has expired."""
        return self._rows.get(id) or next(self.packs.find(id), None)

    def index(self, row: Key) -> None:
        """Note a row that is already stored."""
        self._rows[row.id] = row
        self._row_bytes += ROW_BYTES + len(row.run)

    def add(self, row: Key) -> None:
        """Store a key, or replace it."""
        if row.id in self._rows:
            self._remove(self._rows[row.id])
        self.index(row)
        self._table.put(row)

    def _remove(self, row: Key) -> None:
        del self._rows[row.id]
        self._row_bytes -= ROW_BYTES + len(row.run)
        self._table.remove(row)

    def expire(self, now: float) -> None:
        """Delete some of the keys that have expired, and compress the oldest rows if there are enough."""
        dropped = 0
        while dropped < MAX_KEYS_PER_TICK and self.oldest + self.seconds <= now:
            dropped += self.drop_oldest()

        count = self._environment.pack_rows
        for _ in range(max(1, MAX_KEYS_PER_TICK // count)):
            if not self.packs.is_due(len(self._rows)):
                break
            rows = list(islice(self._rows.values(), count))
            for row in rows:
                self._remove(row)
            self.packs.add(rows)

    def drop_oldest(self) -> int:
        """Delete the oldest pack or row, and return the number of its keys."""
        if pack := self.packs.oldest():
            self.packs.drop(pack)
            return pack.count
        self._remove(next(iter(self._rows.values())))
        return 1
