"""Makes the ledger's rows long, by shrinking its records, and checks that no part of a job goes unwritten."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from dida.scheduler.ledger.store.row_text import to_stored
from dida.scheduler.ledger.store.rows import TAGS, Job
from dida.scheduler.ledger.store.table import STAGED, Batch, Table, Writes

MARKER = f"{STAGED}flush"
"""The key of a record that says which flush a commit ends with. A new leader deletes it as abandoned."""


class WatchedTable(Table):
    """A table that notes what a whole write of its jobs would store at each flush."""

    def __init__(self, number: int, record_characters: int) -> None:
        super().__init__({}, record_characters)
        self.flushes: list[Writes] = []
        self._number = number

    def flush(self) -> Batch:
        jobs = {f"{TAGS[Job]}/{id}": self[Job].get(id) for kind, id in self._dirty if kind is Job}
        whole = {key: None if job is None else self._text_of(job) for key, job in jobs.items()}
        writes, effects = super().flush()
        if whole:
            self.flushes.append(whole)
            writes[MARKER] = f"{self._number} {len(self.flushes)}"
        return writes, effects

    def _text_of(self, job: Job) -> str:
        return to_stored(job, msgspec.json.encode(job, enc_hook=str))


class LongRows:
    """Joins the committed records into rows. Raises AssertionError if a job differs from a whole write of the table."""

    def __init__(self, record_characters: int) -> None:
        self.records: Writes = {}
        """The ledger's records as the storage must have them, with None for deleted ones."""
        self._record_characters = record_characters
        self._tables: list[WatchedTable] = []

    def new_table(self) -> Table:
        self._tables.append(WatchedTable(len(self._tables), self._record_characters))
        return self._tables[-1]

    def on_commit(self, writes: Mapping[str, str | None]) -> Writes:
        """Apply a commit's writes, and return the whole text of each row that they touch."""
        self.records.update(writes)
        keys = [key.partition("/")[2] if key.startswith("+") else key for key in writes if key != MARKER]
        rows = {key: self._joined(key) for key in keys}
        if marker := writes.get(MARKER):
            number, count = map(int, marker.split())
            expected: Writes = {}
            for flush in self._tables[number].flushes[:count]:
                expected |= flush
                flush.clear()
            for key, text in expected.items():
                rows[key] = self._joined(key)
                assert rows[key] == text, f"{key} is stored as {rows[key]}, but a whole write gives {text}"
        return rows

    def _joined(self, key: str) -> str | None:
        pieces = [self.records.get(key) or ""]
        while more := self.records.get(f"+{len(pieces)}/{key}"):
            pieces.append(more)
        return "".join(pieces) or None
