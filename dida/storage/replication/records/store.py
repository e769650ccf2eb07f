"""A replica's in-memory key-value store, which holds the newest versions of each key.

Until a key is removed, its contents are a pure function of the set of updates seen (the newest `max_versions` in the
one total order). So `put` is associative, commutative and idempotent.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, takewhile
from typing import Any

from msgspec import Struct
from sortedcontainers import SortedList

from dida.base.versions import Version
from dida.protocols.replication.keys import AFTER_LEDGER, LEDGER, client_key, stored_key
from dida.storage.replication.base.batches import batches

PAGE = 512 * 1024
"""The approximate limit on the characters of keys and values in one page of a listing.

A single record may be larger.
"""

STRING_OVERHEAD_BYTES = 56
"""The memory overhead of a string beyond its characters, in bytes."""
VERSION = 72
"""The memory overhead of a version beyond its strings, in bytes: the `Entry` and the reference to it."""
KEY = 110
"""The memory overhead of a key beyond its characters and versions, in bytes."""

MAX_TUPLE_VERSIONS = 64
"""The number of versions at which a key switches from a tuple to a list.

`put` has to copy a tuple, but updates a list in place.
"""


class Entry(Struct, gc=False):
    """One version of a record. A `value` of None is a tombstone, which marks the record as deleted.

    `ts` is the timestamp of the update that wrote it. It is None once every member has that update, and in an entry
    that was loaded from a snapshot or a checkpoint. `encoded` caches the entry as it appears in a reply.

    The garbage collector does not track entries, since they form no cycles. Scanning a million would take seconds.
    """

    number: int
    replica: int
    value: str | None
    id: str | None
    ts: dict[str, int] | None
    encoded: bytes | None = None

    @property
    def bytes(self) -> int:
        """The approximate bytes of memory that this entry uses."""
        size = VERSION
        if self.value is not None:
            size += bytes_of(self.value)
        if self.id is not None:
            size += bytes_of(self.id)
        if self.encoded is not None:
            size += len(self.encoded) + STRING_OVERHEAD_BYTES
        return size

    @property
    def version(self) -> Version:
        return Version(self.number, self.replica)

    def is_newer(self, than: Entry) -> bool:
        """Return True if this entry is newer than `than`, in the order of `Version`."""
        return self.number > than.number or (self.number == than.number and self.replica < than.replica)


def bytes_of(text: str | None) -> int:
    """Return the approximate bytes of memory that a string uses.

    Every character counts as 4 bytes unless all are ASCII.
    """
    if text is None:
        return 0
    return STRING_OVERHEAD_BYTES + (len(text) if text.isascii() else 4 * len(text))


class Store:
    """Maps each key to its versions, newest first.

    A user's key retains up to `max_versions` versions. A key in the ledger, the scheduler's own data, retains only one.
    `len` counts only users' records that are not deleted.

    The versions are stored in a tuple, which a dump can share. Once there are `MAX_TUPLE_VERSIONS`, the next `put`
    moves them to a list, which is updated in place.
    """

    def __init__(self, max_versions: int = 10) -> None:
        self.max_versions = max_versions
        self.bytes = 0
        """The approximate bytes of memory that the records use."""
        self.deleted = 0
        """The number of users' records whose newest version is a tombstone."""
        self.deleted_lately: list[str] = []
        """The newly deleted keys that `Tombstones` has not yet queued for collection."""
        self.ledger_rows = 0
        """The number of keys in the scheduler's ledger, including deleted ones."""
        self.ledger_tombstones: dict[str, None] = {}
        """The deleted keys of the scheduler's ledger, as an ordered set, oldest first."""
        self._records: dict[str, tuple[Entry, ...] | list[Entry]] = {}
        self._long: dict[str, list[Entry]] = {}
        self._keys: SortedList[str] = SortedList()

    def __len__(self) -> int:
        return len(self._records) - self.deleted - self.ledger_rows

    def __iter__(self) -> Iterator[str]:
        return iter(self._records)

    def newest(self, key: str) -> Entry | None:
        """Return the newest version, which may be a tombstone."""
        entries = self._records.get(key)
        return entries[0] if entries else None

    def newest_of(self, keys: Iterable[str]) -> dict[str, Entry]:
        """Return the newest version, possibly a tombstone, of each of these keys that has one."""
        records = self._records
        return {key: records[key][0] for key in keys if key in records}

    def current(self, key: str) -> Entry | None:
        """Return the newest version; None if there is no record, or it is deleted."""
        entries = self._records.get(key)
        return entries[0] if entries and entries[0].value is not None else None

    def find(self, key: str, version: Version) -> Entry | None:
        number, replica = version.number, version.replica
        return next((e for e in self._records.get(key, ()) if e.number == number and e.replica == replica), None)

    def versions(self, key: str) -> Sequence[Entry]:
        return self._records.get(key, ())

    def put(self, key: str, entry: Entry) -> bool:
        """Store a version of a key. Return False if it is a duplicate, or too old to be among the retained versions."""
        if key.startswith(LEDGER):
            return self.put_row(key, entry)
        entries = self._records.get(key)
        if entries is None:
            self._records[key] = (entry,)
            self._keys.add(key)
            self.bytes += KEY + bytes_of(key) + entry.bytes
            if entry.value is None:
                self._note_newest(key, None, entry)
            return True
        at = _place(entries, entry) if entries[0].is_newer(entry) else 0
        if at < len(entries) and not entry.is_newer(entries[at]):
            held = entries[at]
            assert held.value == entry.value and held.id == entry.id, f"two updates are {key} {entry.version}"
            return False
        if at >= self.max_versions:
            return False
        self.bytes += entry.bytes - (entries[-1].bytes if len(entries) >= self.max_versions else 0)
        if at == 0 and (self.deleted or entry.value is None):
            self._note_newest(key, entries[0], entry)
        if len(entries) < MAX_TUPLE_VERSIONS:
            self._records[key] = (*entries[:at], entry, *entries[at : self.max_versions - 1])
            return True
        if key not in self._long:
            self._long[key] = self._records[key] = list(entries)
        self._long[key].insert(at, entry)
        del self._long[key][self.max_versions :]
        return True

    def put_row(self, key: str, entry: Entry) -> bool:
        """Replace the single stored version of a key in the scheduler's ledger.

        Return False, and change nothing, if `entry` is not newer than the stored version.
        """
        if key not in self._records:
            self._keys.add(key)
            self.ledger_rows += 1
            self.bytes += KEY + bytes_of(key) + entry.bytes
        elif entry.is_newer(old := self._records[key][0]):
            self.bytes += entry.bytes - old.bytes
            self.ledger_tombstones.pop(key, None)
        else:
            return False
        self._records[key] = (entry,)
        if entry.value is None:
            self.ledger_tombstones[key] = None
        return True

    def keep(self, most: int) -> None:
        """Limit each record to `most` versions from now on, and drop any older ones."""
        if most < self.max_versions:
            self._long.clear()
            for key, entries in self._records.items():
                if len(entries) > most:
                    self.bytes -= sum(entry.bytes for entry in entries[most:])
                if len(entries) > min(most, MAX_TUPLE_VERSIONS - 1):
                    self._records[key] = tuple(entries[:most])
        self.max_versions = most

    def _note_newest(self, key: str, before: Entry | None, entry: Entry) -> None:
        """Update the count and the list of deleted records when `entry` replaces `before` as a key's newest version."""
        if before is not None and before.value is None:
            self.deleted -= 1
        if entry.value is None:
            self.deleted += 1
            self.deleted_lately.append(key)

    def remove(self, key: str) -> None:
        """Remove a record with all its versions, if it is here."""
        entries = self._records.pop(key, None)
        if entries is not None:
            if key.startswith(LEDGER):
                self.ledger_rows -= 1
                self.ledger_tombstones.pop(key, None)
            else:
                self.deleted -= entries[0].value is None
            self._long.pop(key, None)
            self._keys.remove(key)
            self.bytes -= KEY + bytes_of(key)
            for entry in entries:
                self.bytes -= entry.bytes

    def copy(self) -> Store:
        """Return another store with the same entries."""
        made = Store(self.max_versions)
        made.bytes = self.bytes
        made._records = {key: tuple(entries) for key, entries in self._records.items()}
        made._keys = self._keys.copy()
        made.deleted, made.deleted_lately = self.deleted, list(self.deleted_lately)
        made.ledger_rows, made.ledger_tombstones = self.ledger_rows, dict(self.ledger_tombstones)
        return made

    def grows(self, key: str, value: str | None) -> bool:
        """Return True if writing `value` to `key` would make the store larger.

        That is so if the write adds a version, or evicts an old version whose value is smaller.
        """
        entries = self._records.get(key, ())
        return len(entries) < self.max_versions or bytes_of(value) > bytes_of(entries[-1].value)

    def keep_encoded(self, entry: Entry, encoded: bytes) -> None:
        """Cache the encoded form of a stored entry, and count its memory."""
        entry.encoded = encoded
        self.bytes += len(encoded) + STRING_OVERHEAD_BYTES

    def page(
        self, start: str, limit: int, prefix: str = "", ledger: bool = False
    ) -> tuple[dict[str, list[list[str]]], str | None]:
        """Return one page of records from key `start` on, and the first key of the next page or None.

        A page has at most `limit` records, and fits into one reply. Only keys with `prefix` are listed. If many are
        deleted, the page may be short or even empty. All keys are in the form that clients use.
        """
        found: dict[str, list[list[str]]] = {}
        room = PAGE
        start, prefix = stored_key(max(start, prefix), ledger), stored_key(prefix, ledger)
        keys = self._keys.irange(start)
        if start < LEDGER:
            keys = chain(self._keys.irange(start, LEDGER, (True, False)), self._keys.irange(AFTER_LEDGER))
        for key in keys:
            if not key.startswith(prefix):
                break
            if len(found) == limit or room <= 0:
                return found, client_key(key)
            versions = shown(self._records[key])
            room -= len(key) + sum(40 + len(value) for _, value in versions)
            if versions:
                found[client_key(key)] = versions
        return found, None

    def dump(self, keys: Iterable[str] | None = None) -> Iterator[list[Any]]:
        """Return a snapshot of all records, or only of `keys`, splitting a key with many versions into pieces.

        Entries that are stored during the iteration are not included.
        """
        if keys is None:
            records = self._records.copy()
            records.update((key, tuple(entries)) for key, entries in self._long.items())
        else:
            records = {key: tuple(self._records[key]) for key in keys if key in self._records}
        return (
            [key, [[e.number, e.replica, e.value, e.id] for e in some]]
            for key, entries in records.items()
            for some in batches(entries, lambda entry: 60 + len(entry.value or ""))
        )

    def fill(self, rows: Iterable[tuple[str, int, int, str | None, str | None]]) -> None:
        """Bulk-load an empty store from one row for each version, grouped by key and newest first.

        For many keys this takes half the time of `put`.
        """
        taken = 0
        last: str | None = None
        entries: list[Entry] = []
        for key, number, replica, value, id in rows:
            if key != last:
                if last is not None:
                    self._records[last] = tuple(entries)
                taken += KEY + bytes_of(key)
                last, entries = key, []
                if key.startswith(LEDGER):
                    self.ledger_rows += 1
                    if value is None:
                        self.ledger_tombstones[key] = None
                elif value is None:
                    self.deleted += 1
                    self.deleted_lately.append(key)
            entry = Entry(number, replica, value, id, None)
            taken += entry.bytes
            entries.append(entry)
        if last is not None:
            self._records[last] = tuple(entries)
        self.bytes += taken
        self._keys.update(self._records)

    def load(self, dumped: list[Any]) -> None:
        """Store the versions in a list of items from `dump`."""
        for key, entries in dumped:
            for number, replica, value, id in entries:
                self.put(key, Entry(number, replica, value, id, None))


def _place(entries: Sequence[Entry], entry: Entry) -> int:
    """Return how many of the entries, newest first, are newer than `entry`."""
    return bisect_left(entries, True, key=lambda each: not each.is_newer(entry))


def shown(entries: Sequence[Entry]) -> list[list[str]]:
    """Return a key's versions since its last deletion as replies show them: `[[VERSION, VALUE], …]`, newest first."""
    return [[str(entry.version), entry.value] for entry in takewhile(lambda entry: entry.value is not None, entries)]  # type: ignore[list-item]
