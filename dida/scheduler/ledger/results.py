"""Results that a framework keeps under its own keys. They expire, and have a budget of their own.

A result may belong to a group, which adds up their weights, so that its writers can tell when it is complete. An open
group's results are never dropped for room, and expire together with the last of them. Storing a result under the
group's own name closes it. That deletes its parts, whose keys are GROUP/…, and releases its other results.
"""

from __future__ import annotations

from collections import OrderedDict
from math import inf
from typing import Any

from attrs import Factory, define
from sortedcontainers import SortedList

from dida.blobs.references import size_on_line
from dida.errors import StorageFull
from dida.protocols.wire.results import SMALL_VALUE, GetResults, PutResult
from dida.scheduler.ledger.effects import LedgerEnvironment
from dida.scheduler.ledger.rows import StoredResult
from dida.scheduler.ledger.table import Table

BUDGET = 128 * 2**20
ROW_BYTES = 400
"""What each result counts towards the budget, besides its value."""
RESERVE = 0.25
"""The share by which open groups may exceed the budget with small values, such as references to blobs."""
ALWAYS_KEPT = 1 / 64
"""The share of the budget that the newest results keep, even beside large open groups or in a full storage."""
REPORTED_FOR = 600.0
"""The seconds for which the status reports a dropped result, and between two warnings in the log."""
PAGE_BYTES = 400_000
MAX_EXPIRED = 1000
"""The most results that expire in one batch."""


@define
class _Group:
    keys: set[str] = Factory(set)
    weight: int = 0
    until: float = 0.0


def _size(value: str) -> int:
    return ROW_BYTES + len(value)


class Results:
    """The results of one ledger. Times are seconds since 1970."""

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
        self._finished: OrderedDict[str, None] = OrderedDict()
        self._interim: OrderedDict[str, None] = OrderedDict()
        """These two have the keys outside open groups, oldest first."""
        self._expiry = SortedList()
        self._bytes = 0
        self._grouped_bytes = 0
        self.revision = 0
        for row in sorted(self._rows.values(), key=lambda row: row.revision):
            self._index(row)
            self.revision = row.revision
        self.saved = self.revision
        """The revision up to which all results are known to be committed."""

    def put(self, request: PutResult, now: float, is_crowded: bool) -> int:
        """Return the weight of the result's group. In a crowded storage it displaces others.

        Raises StorageFull, but only for a result in an open group.
        """
        key, value = request.key, request.value
        old = self._rows.get(key)
        group = "" if request.group in self._rows else request.group
        is_late = request.group != group and key.startswith(f"{request.group}/")
        if value is None:
            if old is not None:
                self._remove(old)
        elif not is_late and (old is None or old.finality != "sealed"):
            if group:
                self._check_room_in_groups(value, old)
            room = min(BUDGET, self._bytes) if is_crowded else BUDGET
            if old is not None:
                self._remove(old)
            self._close(key)
            self._make_room(_size(value), room)
            self.revision += 1
            until = round(now + request.ttl, 3) if request.ttl else 0.0
            row = StoredResult(key, value, self.revision, until, request.finality, group, request.weight)
            row.sensitive = request.sensitive
            self._add(row)
        return self._groups[group].weight if group in self._groups else 0

    def _check_room_in_groups(self, value: str, old: StoredResult | None) -> None:
        growth = _size(value) - (_size(old.value) if old and old.group else 0)
        limit = BUDGET * (1 + RESERVE) if len(value) <= SMALL_VALUE else BUDGET
        if growth > 0 and self._grouped_bytes + growth > limit:
            raise StorageFull(
                f"the results of open groups exceed the limit of {BUDGET >> 20} MiB: run fewer or smaller ones at once"
            )

    def _make_room(self, size: int, room: int) -> None:
        limit = max(room, self._grouped_bytes + ALWAYS_KEPT * BUDGET)
        while self._bytes + size > limit and (self._finished or self._interim):
            self._remove(self._rows[next(iter(self._finished or self._interim))])
            self._report_drop(is_crowded=room < BUDGET)

    def _report_drop(self, is_crowded: bool) -> None:
        if is_crowded:
            cause = "the storage is at its memory limit: raise --max-memory"
        else:
            cause = f"all results together may take {BUDGET >> 20} MiB: lower result_expires, or set ignore_result"
        self.dropped += 1
        self._drop_warning = f"task results were dropped before they expired, because {cause}"
        self._dropped_at = self._environment.now()
        if self._dropped_at >= self._warned_at + REPORTED_FOR:
            self._warned_at = self._dropped_at
            self._environment.warn(self._drop_warning)

    def problems(self) -> list[str]:
        """Return a warning for the status if results were dropped recently."""
        return [self._drop_warning] if self._environment.now() < self._dropped_at + REPORTED_FOR else []

    def page(self, request: GetResults) -> dict[str, Any]:
        """Return the revision and the value of the wanted results. `next` is the first key that did not fit."""
        if request.group:
            members = self._groups.get(request.group, _Group()).keys
            keys = sorted(key for key in members if key.startswith(f"{request.group}/") and key >= request.from_)
        else:
            keys = [
                key for key, known in request.known.items() if key in self._rows and self._rows[key].revision != known
            ]
        found: dict[str, tuple[int, str]] = {}
        page: dict[str, Any] = {"results": found}
        size = 0
        for key in keys:
            row = self._rows[key]
            size += 30 + size_on_line(key) + size_on_line(row.value)
            if found and size > PAGE_BYTES:
                return page | {"next": key}
            found[key] = row.revision, row.value
            if row.sensitive:
                page["sensitive"] = True
        return page

    def expire(self, now: float) -> None:
        """Delete some of the results whose time is over."""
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
        self._bytes += _size(row.value)
        if row.until:
            self._expiry.add((row.until, row.id))
        if not row.group:
            self._order_of(row)[row.id] = None
            return
        group = self._groups.setdefault(row.group, _Group())
        group.keys.add(row.id)
        group.weight += row.weight
        group.until = max(group.until, row.until)
        self._grouped_bytes += _size(row.value)

    def _remove(self, row: StoredResult) -> None:
        self._table.remove(row)
        self._bytes -= _size(row.value)
        self._expiry.discard((row.until, row.id))
        if not row.group:
            del self._order_of(row)[row.id]
            return
        group = self._groups[row.group]
        group.keys.remove(row.id)
        group.weight -= row.weight
        self._grouped_bytes -= _size(row.value)
        if not group.keys:
            del self._groups[row.group]

    def _order_of(self, row: StoredResult) -> OrderedDict[str, None]:
        return self._interim if row.finality == "interim" else self._finished
