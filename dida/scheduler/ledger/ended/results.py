"""Stores task results for a framework such as Celery, under its own keys. They expire, and have their own size budget.

A result may belong to a group, which adds up their weights, so that its writers can tell when it is complete. An open
group's results are never dropped for room, and expire together with the last of them. Storing a result under the
group's own name closes it. That deletes its parts, whose keys are GROUP/…, and releases its other results.

Older finished results outside open groups are packed (`dida.scheduler.ledger.store.packs`), unless they are large or
refer to blobs. A key is either *loose*, with a row of its own, or in one pack, never both. An expired result in a pack
is hidden until the pack is rewritten or deleted.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from math import inf
from typing import Any

from attrs import Factory, define
from sortedcontainers import SortedList

from dida.blobs.references import PREFIX, size_on_line
from dida.errors import StorageFull
from dida.protocols.wire.results import SMALL_VALUE, GetResults, PutResult
from dida.scheduler.ledger.store.effects import Acknowledge, LedgerEffect, LedgerEnvironment
from dida.scheduler.ledger.store.packs import MAX_BYTES, Packs
from dida.scheduler.ledger.store.rows import StoredResult
from dida.scheduler.ledger.store.slices import for_each, in_order
from dida.scheduler.ledger.store.table import Table

BUDGET_BYTES = 128 * 2**20
ROW_BYTES = 400
"""The bytes of overhead per uncompressed result, which count towards `BUDGET_BYTES` along with its value."""
GROUP_RESERVE_SHARE = 0.25
"""How far the results of unfinished groups may exceed `BUDGET_BYTES`, as a fraction of it.

Only small values, such as references to blobs, may use this reserve.
"""
NEWEST_RESULTS_SHARE = 1 / 64
"""The fraction of `BUDGET_BYTES` that is reserved for the newest results.

The reserve applies even if unfinished groups are large, or the storage is full.
"""
DROP_REPORT_SECONDS = 600.0
"""How long the status reports that results were dropped. It is also the interval between log warnings."""
PAGE_BYTES = 400_000
MAX_EXPIRED = 1000
"""The most results that expire in one batch."""
MAX_PACKED_VALUE_CHARS = 8192
"""The length of the longest value that may be compressed into a pack, in characters."""
MAX_PACK_CHANGES_PER_BATCH = 4
"""The most steps of upkeep that `Results.tick` takes in one batch, for each kind of pack.

A step packs some results, deletes an expired pack, or removes the expired results from a pack.
"""
EXPIRED_IN_PACK_SECONDS = 3600.0
"""The seconds for which an expired result may stay in a compressed pack whose other results are still valid.

The expired result is hidden meanwhile.
"""
NEVER = 1e18
"""The expiry time that a pack records for a result that does not expire."""


@define
class _Group:
    keys: set[str] = Factory(set)
    weight: int = 0
    until: float = 0.0


def _size(value: str) -> int:
    return ROW_BYTES + len(value)


def _until(row: StoredResult) -> float:
    return row.until or NEVER


def _can_be_packed(row: StoredResult) -> bool:
    """Return True if a result may be compressed: it must be small, have a key, and refer to no blob.

    A compressed blob reference would be missed by the garbage collection of blobs. An empty key could not be looked up.
    """
    return bool(row.id) and len(row.value) <= MAX_PACKED_VALUE_CHARS and PREFIX not in row.value


class _Shelf:
    """A collection of results of one kind, stored as single rows and in compressed packs.

    One shelf has the results that cannot be overwritten (sealed), and another has the other finished results. Results
    in unfinished groups are on neither.
    """

    def __init__(self, table: Table, environment: LedgerEnvironment, kind: str) -> None:
        self.loose: OrderedDict[str, StoredResult] = OrderedDict()
        self.packable: OrderedDict[str, StoredResult] = OrderedDict()
        """The results in `loose` that may be packed. Both collections have the oldest first."""
        self.loose_bytes = 0
        self.packs = Packs(table, environment, kind, StoredResult, lambda row: (row.id,), _until, lambda r: r.revision)

    def add(self, row: StoredResult) -> None:
        self.loose[row.id] = row
        self.loose_bytes += _size(row.value)
        if _can_be_packed(row):
            self.packable[row.id] = row

    def remove(self, row: StoredResult) -> None:
        del self.loose[row.id]
        self.loose_bytes -= _size(row.value)
        self.packable.pop(row.id, None)

    def oldest(self) -> tuple[float, float]:
        """Return the revisions of the oldest unpacked result and of the oldest pack.

        Each is infinity if there is no such result or pack.
        """
        row, pack = next(iter(self.loose.values()), None), self.packs.oldest()
        return row.revision if row else inf, pack.last if pack else inf


class Results:
    """Stores, expires and evicts a framework's task results. Call `load` first. Times are seconds since 1970."""

    def __init__(self, table: Table, environment: LedgerEnvironment) -> None:
        self.dropped = 0
        """The number of results that this leader has dropped before they expired."""
        self._environment = environment
        self._drop_warning = ""
        self._dropped_at = -inf
        self._warned_at = -inf
        self._table = table
        self._rows = table[StoredResult]
        self._groups: dict[str, _Group] = {}
        self._sealed = _Shelf(table, environment, "SealedResult")
        """The results that cannot be overwritten.

        Celery stores its successes this way, so these results can be dropped first when the storage is full.
        """
        self._finished = _Shelf(table, environment, "Result")
        self._shelves = self._sealed, self._finished
        self._interim: OrderedDict[str, None] = OrderedDict()
        """The keys of the interim results that are in no open group, oldest first."""
        self._expiry = SortedList()
        self._loose_bytes = 0
        self._grouped_bytes = 0
        self._ceiling = BUDGET_BYTES
        """The size in bytes above which results are evicted. It is lower while the storage is nearly full.

        The results of open groups, and a reserve for the newest results, may exceed it.
        """
        self._tidied: list[LedgerEffect] | None = None
        """Identifies the last batch in which `tick` did its work, by its list of effects. Each batch has a new list."""
        self.revision = 0
        self.saved = 0
        """The revision up to which all results are known to be committed."""

    def load(self) -> Iterator[None]:
        """Index the stored results, and yield between slices of the work."""
        yield from for_each((yield from in_order(self._rows.values(), lambda row: row.revision)), self._index)
        for shelf in self._shelves:
            yield from shelf.packs.load()
        self.revision = self.saved = max(self.revision, *(shelf.packs.last for shelf in self._shelves))

    @property
    def _bytes(self) -> int:
        return self._loose_bytes + self._sealed.packs.bytes + self._finished.packs.bytes

    def _stored(self, key: str) -> StoredResult | None:
        """Return the result under a key even if it has expired, or None. A packed result is returned as a copy."""
        if row := self._rows.get(key):
            return row
        return next(self._sealed.packs.find(key), None) or next(self._finished.packs.find(key), None)

    def _has_expired(self, row: StoredResult) -> bool:
        return not row.group and 0 < row.until <= self._environment.clock.earliest()

    def get(self, key: str) -> StoredResult | None:
        """Return the result under a key, or None if it is missing or has expired. The caller must not change it."""
        row = self._stored(key)
        return None if row is None or self._has_expired(row) else row

    def must_wait(self, request: PutResult) -> bool:
        """Return True if a request to store or delete a result must wait for the next commit.

        Each commit may rewrite only a few compressed packs of results. Once that limit is reached, a request waits if
        its key may be in a pack.
        """
        sealed, finished, key = self._sealed.packs, self._finished.packs, request.key
        return (sealed.is_busy and sealed.may_have(key)) or (finished.is_busy and finished.may_have(key))

    def put(self, request: PutResult, now: float, is_crowded: bool) -> int:
        """Store or delete a result. Return the total weight of its group if that group is unfinished, or else 0.

        Callers must check `must_wait` first. A final (sealed) result is not overwritten until it expires. A result
        under the key GROUP/… is ignored if its group has already finished.

        Older results are evicted to stay within the size limit. That limit is lower if the storage is nearly full
        (`is_crowded`).

        Raises StorageFull, but only for a result in an unfinished group.
        """
        key, value = request.key, request.value
        old = self._stored(key)
        group = "" if request.group and self.get(request.group) else request.group
        is_late = request.group != group and key.startswith(f"{request.group}/")
        if value is None:
            if old is not None:
                self._delete(old)
        elif not is_late and (old is None or old.finality != "sealed" or self._has_expired(old)):
            if group:
                self._check_room_in_groups(value, old)
            self._set_ceiling(is_crowded)
            if old is not None:
                self._delete(old)
            self._close(key)
            self._make_room(_size(value))
            until = round(now + request.ttl, 3) if request.ttl else 0.0
            row = StoredResult(key, value, self.revision + 1, until, request.finality, group, request.weight)
            row.sensitive = request.sensitive
            self._add(row)
        return self._groups[group].weight if group in self._groups else 0

    def _check_room_in_groups(self, value: str, old: StoredResult | None) -> None:
        growth = _size(value) - (_size(old.value) if old and old.group else 0)
        limit = BUDGET_BYTES * (1 + GROUP_RESERVE_SHARE) if len(value) <= SMALL_VALUE else BUDGET_BYTES
        if growth > 0 and self._grouped_bytes + growth > limit:
            raise StorageFull(
                f"the results of open groups exceed the limit of {BUDGET_BYTES >> 20} MiB: "
                "run fewer or smaller ones at once"
            )

    def _set_ceiling(self, is_crowded: bool) -> None:
        """Update the size limit for all results.

        The limit is normally `BUDGET_BYTES`. While the storage is nearly full, it is about the results' current size.
        Some slack is left, so that dropping one pack makes room for several new results.
        """
        if not is_crowded:
            self._ceiling = BUDGET_BYTES
        else:
            self._ceiling = min(self._ceiling, self._bytes + (MAX_BYTES if self._ceiling < BUDGET_BYTES else 0))

    def _make_room(self, size: int) -> None:
        limit = max(self._ceiling, self._grouped_bytes + NEWEST_RESULTS_SHARE * BUDGET_BYTES)
        while self._bytes + size > limit:
            shelf = self._shelf_to_evict()
            loose, packed = shelf.oldest()
            if packed < loose and (pack := shelf.packs.oldest()):
                count = sum(not self._has_expired(row) for row in shelf.packs.items(pack))
                shelf.packs.drop(pack)
            elif shelf.loose or self._interim:
                count = 1
                self._remove(self._rows[next(iter(shelf.loose or self._interim))])
            else:
                return
            if count:
                self._report_drop(count)

    def _shelf_to_evict(self) -> _Shelf:
        """Return the collection of results to evict from next: normally the one that has the oldest result.

        If the storage is nearly full, successes are evicted before failures. The newest successes are an exception,
        since they may be unread.
        """
        if (
            self._ceiling < BUDGET_BYTES
            and self._sealed.loose_bytes + self._sealed.packs.bytes > NEWEST_RESULTS_SHARE * BUDGET_BYTES
        ):
            return self._sealed
        return min(self._shelves, key=lambda shelf: min(shelf.oldest()))

    def _report_drop(self, count: int) -> None:
        if self._ceiling < BUDGET_BYTES:
            cause = "the storage is at its memory limit: raise --max-memory"
        else:
            advice = "return smaller values, or set ignore_result where nobody reads them"
            cause = f"all results together may take {BUDGET_BYTES >> 20} MiB after compression: {advice}"
        self.dropped += count
        self._drop_warning = f"task results were dropped before they expired, because {cause}"
        self._dropped_at = self._environment.now()
        if self._dropped_at >= self._warned_at + DROP_REPORT_SECONDS:
            self._warned_at = self._dropped_at
            self._environment.warn(self._drop_warning)

    def problems(self) -> list[str]:
        """Return a warning for the status if results were dropped recently."""
        return [self._drop_warning] if self._environment.now() < self._dropped_at + DROP_REPORT_SECONDS else []

    def page(self, request: GetResults) -> dict[str, Any]:
        """Return one page of the requested results, each with its revision and value.

        If the page is full, its field `next` is the key of the first result that did not fit.
        """
        if request.group:
            members = self._groups.get(request.group, _Group()).keys
            keys = sorted(key for key in members if key.startswith(f"{request.group}/") and key >= request.from_)
            rows = (self._rows[key] for key in keys)
        else:
            rows = (row for key, known in request.known.items() if (row := self.get(key)) and row.revision != known)
        found: dict[str, tuple[int, str]] = {}
        page: dict[str, Any] = {"results": found}
        size = 0
        for row in rows:
            key = row.id
            size += 30 + size_on_line(key) + size_on_line(row.value)
            if found and size > PAGE_BYTES:
                return page | {"next": key}
            found[key] = row.revision, row.value
            if row.sensitive:
                page["sensitive"] = True
        return page

    def tick(self) -> None:
        """Delete some expired results, and compress some older ones into packs. It acts at most once per batch."""
        if self._tidied is self._table.effects or not self._bytes:
            return
        self._tidied = self._table.effects
        self._expire(now := self._environment.clock.earliest())
        for shelf in self._shelves:
            for _ in range(MAX_PACK_CHANGES_PER_BATCH):
                if not self._maintain_one_pack(shelf, now):
                    break
            else:
                self._table.effects.append(Acknowledge())  # there may be more, so commit at once

    def _maintain_one_pack(self, shelf: _Shelf, now: float) -> bool:
        """Drop, rewrite or make one pack. Return False if nothing was due."""
        packs = shelf.packs
        if pack := packs.due(now):
            packs.drop(pack)
        elif packs.is_due(len(shelf.packable)):
            self._pack(shelf)
        elif (pack := packs.partly_due(now - EXPIRED_IN_PACK_SECONDS)) and not packs.is_busy:
            packs.remove_from(pack, lambda row: _until(row) <= now)
        else:
            return False
        return True

    def _pack(self, shelf: _Shelf) -> None:
        rows: list[StoredResult] = []
        size = 0
        while len(rows) < self._environment.pack_rows and size < MAX_BYTES:
            rows.append(row := next(iter(shelf.packable.values())))
            size += len(row.id) + len(row.value)
            self._remove(row)
        shelf.packs.add(rows)

    def _expire(self, now: float) -> None:
        for _ in range(MAX_EXPIRED):
            if not self._expiry or self._expiry[0][0] > now:
                return
            row = self._rows[self._expiry[0][1]]
            until = self._groups[row.group].until if row.group else 0.0
            self._remove(row)
            if until > now:
                row.until = until
                self._add(row)

    def _close(self, name: str) -> None:
        for key in sorted(self._groups[name].keys) if name in self._groups else ():
            row = self._rows[key]
            self._remove(row)
            if not key.startswith(f"{name}/"):
                row.group = ""
                self._add(row)

    def _add(self, row: StoredResult) -> None:
        self._table.put(row)
        self._index(row)

    def _index(self, row: StoredResult) -> None:
        self.revision = max(self.revision, row.revision)
        self._loose_bytes += _size(row.value)
        if row.until:
            self._expiry.add((row.until, row.id))
        if row.group:
            group = self._groups.setdefault(row.group, _Group())
            group.keys.add(row.id)
            group.weight += row.weight
            group.until = max(group.until, row.until)
            self._grouped_bytes += _size(row.value)
        elif row.finality == "interim":
            self._interim[row.id] = None
        else:
            self._shelf_of(row).add(row)

    def _delete(self, row: StoredResult) -> None:
        if row.id in self._rows:
            self._remove(row)
        else:
            self._shelf_of(row).packs.remove(row.id)

    def _remove(self, row: StoredResult) -> None:
        self._table.remove(row)
        self._loose_bytes -= _size(row.value)
        self._expiry.discard((row.until, row.id))
        if row.group:
            group = self._groups[row.group]
            group.keys.remove(row.id)
            group.weight -= row.weight
            self._grouped_bytes -= _size(row.value)
            if not group.keys:
                del self._groups[row.group]
        elif row.finality == "interim":
            del self._interim[row.id]
        else:
            self._shelf_of(row).remove(row)

    def _shelf_of(self, row: StoredResult) -> _Shelf:
        return self._sealed if row.finality == "sealed" else self._finished
