"""Receipts: what the ledger remembers of calls that have changed something, and of signals that flows have read.

Invariant: while a call has a receipt, its repetitions and late copies change nothing. A receipt is committed in the
same batch as its change. It lasts a day under a user's key and an hour under a generated id, unless all receipts
together exceed their budget, and the oldest go early.

Receipts are `Key` rows, which earlier releases keep until they expire.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import islice
from math import inf

from dida.scheduler.ledger.ended.retention import AT_ONCE, KEY_AGE, RECEIPT, Retention
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.packs import Packs
from dida.scheduler.ledger.store.rows import Key
from dida.scheduler.ledger.store.slices import for_each, in_order
from dida.scheduler.ledger.store.table import Table

GENERATED_ID_SECONDS = 3600.0
"""How long a receipt lasts under an id that a client has made up."""
MAX_BYTES = 2**25
"""The budget of all receipts."""
CROWDED_SHARE = 1 / 64
"""While the storage is nearly full, the budget is at most this share of its memory."""
ROW_BYTES = 400
"""What a receipt counts towards the budget, besides its text, until it is packed."""
REPORTED_SECONDS = 3600.0
"""How long the status mentions that receipts have gone early."""

_KEYED, _GENERATED = f"{RECEIPT}k", f"{RECEIPT}g"


def receipt_id(is_generated: bool, *parts: str) -> str:
    """Return the id of the receipt for a call, given all that tells it from other calls. It reveals none of that."""
    digest = sha256("\0".join(parts).encode(errors="surrogatepass")).digest()
    return (_GENERATED if is_generated else _KEYED) + urlsafe_b64encode(digest[:15]).decode()


class _Series:
    """The receipts that have the same lifetime, so that they expire in the order in which they were made."""

    def __init__(self, table: Table, environment: LedgerEnvironment, kind: str, seconds: float) -> None:
        self.seconds = seconds
        self.packs = Packs(table, environment, kind, Key, lambda key: (key.id,), lambda key: key.until)
        self._table = table
        self._environment = environment
        self._rows: OrderedDict[str, Key] = OrderedDict()
        """The receipts that are not packed yet, oldest first. All are newer than those in packs."""
        self._row_bytes = 0

    @property
    def bytes(self) -> int:
        return self._row_bytes + self.packs.bytes

    @property
    def oldest(self) -> float:
        """When the oldest row, or the newest receipt of the oldest pack, was made."""
        if pack := self.packs.oldest():
            return pack.time - self.seconds
        return next((row.until - self.seconds for row in self._rows.values()), inf)

    def find(self, id: str) -> Key | None:
        return self._rows.get(id) or next(self.packs.find(id), None)

    def index(self, row: Key) -> None:
        self._rows[row.id] = row
        self._row_bytes += ROW_BYTES + len(row.run)

    def add(self, row: Key) -> None:
        if row.id in self._rows:
            self._remove(self._rows[row.id])
        self.index(row)
        self._table.put(row)

    def _remove(self, row: Key) -> None:
        del self._rows[row.id]
        self._row_bytes -= ROW_BYTES + len(row.run)
        self._table.remove(row)

    def pack(self) -> None:
        """Compress the oldest rows, if there are enough."""
        count = self._environment.pack_rows
        for _ in range(max(1, AT_ONCE // count)):
            if not self.packs.is_due(len(self._rows)):
                break
            rows = list(islice(self._rows.values(), count))
            for row in rows:
                self._remove(row)
            self.packs.add(rows)

    def drop_oldest(self) -> int:
        """Delete the oldest pack or row, and return the number of its receipts."""
        if pack := self.packs.oldest():
            self.packs.drop(pack)
            return pack.count
        self._remove(next(iter(self._rows.values())))
        return 1


class Receipts:
    """The receipts of one ledger. Each has a text, such as the first reply to its call."""

    def __init__(self, table: Table, environment: LedgerEnvironment, retention: Retention) -> None:
        self.is_storage_full = False
        """True while the storage takes no batch that enlarges the ledger. A purge must then work without a receipt."""
        self._table = table
        self._environment = environment
        self._retention = retention
        self._series = {
            _KEYED: _Series(table, environment, "KeyReceipt", KEY_AGE),
            _GENERATED: _Series(table, environment, "IdReceipt", GENERATED_ID_SECONDS),
        }
        self._dropped_at = -inf
        self._dropped_age = 0.0
        """The age in seconds of the receipt that went early last."""

    def load(self) -> Iterator[None]:
        """Index the stored receipts."""
        rows = (row for row in self._table[Key].values() if row.id.startswith(RECEIPT))
        oldest_first = yield from in_order(rows, lambda row: row.until)
        yield from for_each(oldest_first, lambda row: self._series_of(row.id).index(row))
        for series in self._series.values():
            yield from series.packs.load()

    def _series_of(self, id: str) -> _Series:
        return self._series[id[: len(_KEYED)]]

    @property
    def bytes(self) -> int:
        """The approximate size of all receipts."""
        return sum(series.bytes for series in self._series.values())

    def find(self, id: str) -> str | None:
        """Return the text of a receipt, or None if there is none."""
        if (row := self._series_of(id).find(id)) is None:
            return self._retention.run_of(id)  # a leader of an earlier release may have packed it with the runs' keys
        return row.run if row.until > self._environment.wall() else None

    def add(self, id: str, text: str) -> None:
        """Make a receipt, or replace its text. It goes into the next batch."""
        if not self.is_storage_full:
            series = self._series_of(id)
            series.add(Key(id, text, self._environment.wall() // 1 + series.seconds))

    def add_missing(self, ids: Iterable[str], text: str) -> None:
        """Make receipts for those of the ids that have none."""
        for id in ids:
            if self.find(id) is None:
                self.add(id, text)

    def tick(self, now: float, crowded_limit: int) -> None:
        """Drop the receipts that have expired or exceed the budget, and pack the others.

        `crowded_limit` is the storage's memory in bytes while that is nearly full, and otherwise 0.
        """
        for series in self._series.values():
            dropped = 0
            while dropped < AT_ONCE and series.oldest + series.seconds <= now:
                dropped += series.drop_oldest()
            series.pack()

        budget = min(MAX_BYTES, CROWDED_SHARE * crowded_limit) if crowded_limit else MAX_BYTES
        dropped = 0
        while dropped < AT_ONCE and self.bytes > budget:
            series = min(self._series.values(), key=lambda each: each.oldest)
            self._dropped_at, self._dropped_age = self._environment.now(), now - series.oldest
            dropped += series.drop_oldest()

    def notes(self) -> list[str]:
        """Return the line for the status, if receipts have lately gone early."""
        if self._environment.now() >= self._dropped_at + REPORTED_SECONDS:
            return []
        minutes = max(0, int(self._dropped_age // 60))
        return [f"the keys of signals and calls exceed their room, so a repetition after {minutes:,} min counts again"]
