"""Forgets deleted keys without ever using a version number twice.

A deletion is a version without a value, a *tombstone*. While some member may still send an older version of the key,
the tombstone must stay, or that version would come back. After that it is *collected*, and only the highest number of
all collected tombstones is kept. A key without any version begins above that number.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from copy import copy
from itertools import islice, takewhile
from math import inf

from dida.base.timestamps import Timestamp, covers, merged
from dida.base.versions import Version
from dida.protocols.replication.keys import LEDGER
from dida.storage.replication.records.prepared import PreparedTable
from dida.storage.replication.records.store import Store

MAX_COLLECTED_AT_ONCE = 1000
"""The most tombstones that are collected at once."""
SHORT_RETENTION = 1.0
"""The seconds, on top of the gossip delay, for which a tombstone is retained while memory is short."""


class Tombstones:
    """Decides when a store's tombstones are garbage-collected.

    It remembers their highest version numbers, also across membership changes and restarts.
    """

    def __init__(self) -> None:
        self.highest_deleted = 0
        """The highest version number of any collected tombstone of a user's key."""
        self.highest_deleted_row = 0
        """The highest version number of any collected tombstone in the scheduler's ledger.

        It is separate so that the ledger's deletions do not show in users' version numbers.
        """
        self.version_floor = 0
        """The number that new versions of users' keys must exceed.

        Only a disaster recovery raises it, to skip the numbers that lost updates may have used.
        """
        self.memory_short_until = -inf
        """The time until which tombstones are collected early, because memory is short."""
        self._deleted: deque[tuple[float, str]] = deque()
        """The keys whose retention is running, each with the time at which it began."""
        self._candidates: dict[str, Version] = {}
        """The tombstones whose retention is over."""
        self._awaited: Timestamp = {}
        """The timestamp of all that the members had when the candidates were chosen.

        It may include older versions of their keys, so it must be applied before they are collected.
        """

    def copy(self) -> Tombstones:
        """Return an independent copy, for a copy of the store."""
        made = copy(self)
        made._deleted = self._deleted.copy()
        made._candidates = dict(self._candidates)
        return made

    def next_number(self, store: Store, key: str, base: Version | None) -> int:
        """Return the version number for a new version of `key` that replaces `base`.

        The key has never had that number before.
        """
        number = base.number if base is not None else 0
        if store.newest(key) is None:
            number = max(number, self.highest_deleted_row if key.startswith(LEDGER) else self.highest_deleted)
        if number < self.version_floor and not key.startswith(LEDGER):
            number = self.version_floor
        return number + 1

    def skip_numbers(self, deleted: int = 0, deleted_row: int = 0, floor: int = 0) -> None:
        """Raise `highest_deleted`, `highest_deleted_row` and `version_floor` to at least the given values."""
        self.highest_deleted = max(self.highest_deleted, deleted)
        self.highest_deleted_row = max(self.highest_deleted_row, deleted_row)
        self.version_floor = max(self.version_floor, floor)

    def on_memory_short(self, until: float) -> None:
        """Shorten the retention of tombstones until the time `until`, to free memory."""
        self.memory_short_until = until

    def retention(self, session_ttl: float, gossip_delay: float, now: float) -> float:
        """Return the seconds for which a user's tombstone is kept."""
        if now < self.memory_short_until:
            return min(session_ttl, SHORT_RETENTION + gossip_delay)
        return session_ttl

    def is_due(self, retention: float, now: float) -> bool:
        """Return True if the retention of some tombstone is over."""
        return bool(self._deleted) and now >= self._deleted[0][0] + retention

    def choose(self, store: Store, members_have: Iterable[Timestamp], retention: float, now: float) -> None:
        """Choose the next batch of tombstones of users' keys to collect.

        A tombstone qualifies once its retention time is over and all members have it. Nothing is chosen while the
        previous batch is pending.
        """
        if store.deleted_lately:
            self._deleted.extend((now, key) for key in store.deleted_lately)
            store.deleted_lately.clear()
        if self._candidates or not self.is_due(retention, now):
            return

        self._awaited = {}
        for have in members_have:
            self._awaited = merged(self._awaited, have)
        while len(self._candidates) < MAX_COLLECTED_AT_ONCE and self.is_due(retention, now):
            _, key = self._deleted.popleft()
            newest = store.newest(key)
            if newest is None or newest.value is not None:
                continue
            if newest.ts is None:  # every member has it, on its disk if it has one
                self._candidates[key] = newest.version
            else:
                self._deleted.append((now, key))

    def take_safe(self, store: Store, prepared: PreparedTable, applied: Timestamp, now: float) -> tuple[str, ...]:
        """Return the keys whose tombstones can be garbage-collected now, out of the batch that `choose` selected.

        While an older version of a key might still arrive, the result is empty and the batch stays pending. Otherwise,
        the batch is cleared. A key that has been written again is omitted, and a key with a prepared, uncommitted
        update is postponed.
        """
        if not self._candidates or not covers(applied, self._awaited):
            return ()

        candidates, self._candidates = self._candidates, {}
        safe = []
        for key, version in candidates.items():
            if prepared.for_key(key) is not None:
                self._deleted.append((now, key))
            elif (newest := store.newest(key)) is not None and newest.version == version:
                safe.append(key)
        return tuple(safe)

    def collect(self, store: Store, keys: Iterable[str]) -> None:
        """Remove these keys' tombstones from the store, and remember only their highest version number."""
        for key in keys:
            newest = store.newest(key)
            if newest is None:
                continue
            if key.startswith(LEDGER):
                self.highest_deleted_row = max(self.highest_deleted_row, newest.number)
            else:
                self.highest_deleted = max(self.highest_deleted, newest.number)
            store.remove(key)

    def on_new_view(self, due_since: float) -> None:
        """Put the tombstones that were selected for collection back in the queue, after a membership change.

        They might otherwise wait for updates from members that have been removed.
        """
        self._deleted.extendleft((due_since, key) for key in self._candidates)
        self._candidates = {}


def safe_ledger_tombstones(store: Store) -> tuple[str, ...]:
    """Return the next tombstones to collect in the ledger, which is the scheduler's own data.

    They can be collected as soon as all members have them. Only two-phase commits write to the ledger, so no older
    version can arrive later.
    """
    stable = takewhile(lambda key: store.versions(key)[0].ts is None, store.ledger_tombstones)
    return tuple(islice(stable, MAX_COLLECTED_AT_ONCE))
