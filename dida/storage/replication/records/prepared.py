"""The records that one replica has prepared in the first phase of a two-phase commit, and that are not committed yet.

A prepared record is in no stream, and no client can see it. It normally ends when its own commit is logged, when a
newer version of one of its keys is logged, or when its transaction is released. A membership change or a later
transaction on one of its keys can end it too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dida.base.versions import Version
from dida.protocols.replication.records import Prepared, PreparedId, Record, Row


class PreparedTable:
    """One replica's prepared records, indexed by key.

    Invariant: a key has at most one prepared record, since its coordinator runs one transaction for it at a time.

    A membership change normally commits or drops every record. Uncommitted records stay if this node knows of a
    competing change with a higher ballot, which may need them.
    """

    def __init__(self) -> None:
        self._by_first_key: dict[str, Prepared] = {}
        self._by_row: dict[str, tuple[Prepared, Row]] = {}
        """Maps every key of a multi-key prepared record to that record and the key's row."""
        self.by_key: Mapping[str, Prepared] = self._by_first_key
        """The prepared records, by the first key of each."""

    def ids(self) -> list[PreparedId]:
        """Return the ids of all prepared records, oldest first."""
        return [each.name for each in self._by_first_key.values()]

    def split(self, ids: Iterable[PreparedId]) -> tuple[tuple[Record, ...], tuple[Record, ...]]:
        """Return the records with these ids, and all the others."""
        others = {each.name: each.record for each in self._by_first_key.values()}
        named = tuple(others.pop(id) for id in ids if id in others)
        return named, tuple(others.values())

    def for_key(self, key: str) -> Prepared | None:
        """Return the prepared record that writes or checks a key."""
        found = self._by_row.get(key)
        return found[0] if found is not None else self._by_first_key.get(key)

    def add(self, prepared: Prepared) -> None:
        """Store a prepared record, and drop any others that share a key with it."""
        if self._by_first_key:
            for key in prepared.record.keys:
                if (other := self.for_key(key)) is not None:
                    self.remove(other.record.key)

        self._by_first_key[prepared.record.key] = prepared
        for row in prepared.record.rows:
            self._by_row[row.key] = prepared, row

    def remove(self, first_key: str) -> bool:
        """Drop the record with that first key. Return False if there is none."""
        prepared = self._by_first_key.pop(first_key, None)
        if not self._by_first_key:
            self._by_row = {}  # this is faster than removing the rows of a large commit one by one
        elif prepared is not None:
            for row in prepared.record.rows:
                self._by_row.pop(row.key, None)
        return prepared is not None

    def replace_all(self, records: Iterable[Prepared]) -> None:
        """Replace the table's contents with `records`."""
        records = list(records)
        self._by_first_key.clear()
        self._by_row = {}
        for each in records:
            self.add(each)

    def on_logged(self, record: Record) -> None:
        """Drop the prepared records that a newly logged record makes obsolete.

        If `record` itself was prepared here, that copy is dropped. Otherwise, the records that are based on an older
        version of its keys are dropped.
        """
        prepared = self._by_first_key.get(record.key)
        if prepared is not None and prepared.record.is_same(record):
            self.remove(record.key)
        elif self._by_first_key:
            for write in record.writes:
                self._drop_outdated(write.key, Version(write.number, record.replica))

    def _drop_outdated(self, key: str, version: Version) -> None:
        if found := self._by_row.get(key):
            owner, row = found
            if row.is_outdated_by(version):
                self.remove(owner.record.key)
        elif (prepared := self._by_first_key.get(key)) and (prepared.base is None or prepared.base < version):
            self.remove(key)
