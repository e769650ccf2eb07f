"""Results that a framework keeps under its own keys. They expire, and have a budget of their own.

A result may belong to a group, which adds up their weights, so that its writers can tell when it is complete. An open
group's results are never dropped for room, and expire together with the last of them. Storing a result under the
group's own name closes it. That deletes its parts, whose keys are GROUP/…, and releases its other results.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from attrs import Factory, define
from sortedcontainers import SortedSet

from dida.blobs.references import size_on_line
from dida.errors import Unavailable
from dida.ledger.rows import StoredResult
from dida.ledger.table import Table
from dida.wire.results import GetResults, PutResult

BUDGET = 128 * 2**20
ROW_BYTES = 400
"""What each result counts towards the budget, besides its value."""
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

    def __init__(self, table: Table) -> None:
        self._table = table
        self._rows = table[StoredResult]
        self._groups: dict[str, _Group] = {}
        self._finished: OrderedDict[str, None] = OrderedDict()
        self._interim: OrderedDict[str, None] = OrderedDict()
        """These two have the keys outside open groups, oldest first."""
        self._expiry = SortedSet()
        self._bytes = 0
        self._grouped_bytes = 0
        self.revision = 0
        for row in sorted(self._rows.values(), key=lambda row: row.revision):
            self._index(row)
            self.revision = row.revision
        self.saved = self.revision
        """The revision up to which all results are known to be committed."""

    def put(self, request: PutResult, now: float, is_crowded: bool) -> int:
        """Return the weight of the result's group. In a crowded storage it displaces others. Raises Unavailable."""
        key, value = request.key, request.value
        old = self._rows.get(key)
        group = "" if request.group in self._rows else request.group
        is_late = request.group != group and key.startswith(f"{request.group}/")
        if value is None:
            if old is not None:
                self._remove(old)
        elif not is_late and (old is None or old.finality != "sealed"):
            if group and self._grouped_bytes + _size(value) > BUDGET:
                raise Unavailable(f"the results of open groups take {BUDGET >> 20} MiB: run fewer of them at once")
            room = min(BUDGET, self._bytes) if is_crowded else BUDGET
            if old is not None:
                self._remove(old)
            self._close(key)
            while self._bytes + _size(value) > room and (self._finished or self._interim):
                self._remove(self._rows[next(iter(self._finished or self._interim))])
            self.revision += 1
            until = round(now + request.ttl, 3) if request.ttl else 0.0
            self._add(StoredResult(key, value, self.revision, until, request.finality, group, request.weight))
        return self._groups[group].weight if group in self._groups else 0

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
        size = 0
        for key in keys:
            row = self._rows[key]
            size += 30 + size_on_line(key) + size_on_line(row.value)
            if found and size > PAGE_BYTES:
                return {"results": found, "next": key}
            found[key] = row.revision, row.value
        return {"results": found}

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
