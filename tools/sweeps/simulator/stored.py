"""A model of the ledger's committed rows, including those compressed into packs, which it decodes independently."""

from __future__ import annotations

import json
import zlib
from base64 import b64decode
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from attrs import Factory, define, evolve
from msgspec.structs import astuple

from dida.scheduler.ledger.store.row_text import from_stored
from dida.scheduler.ledger.store.rows import TAGS, Job
from dida.scheduler.ledger.store.table import Table
from tools.sweeps.simulator.operators import ATOMIC

PACK = "Pack/"
_KINDS = {tag: kind for kind, tag in TAGS.items()}
_TAGS_OF_OTHER_PACKS = {"SealedResult": "Result", "KeyReceipt": "Key", "IdReceipt": "Key"}
_TAGS_IN_A_RUN = {
    "segments": "Segment",
    "signals": "HeldSignal",
    "chunks": "Chunk",
    "published": "Published",
    "replies": "RequestReply",
}


@define
class Batch:
    """The rows that a committed batch writes and removes, by their unpacked keys. Packing a row is not a change."""

    written: dict[str, str] = Factory(dict)
    removed: dict[str, str] = Factory(dict)
    """The last text of each removed row, by key."""


class StoredRows:
    """Tracks the ledger's rows. Raises AssertionError if a row is stored twice, or changes as it is packed."""

    def __init__(self) -> None:
        self.records: dict[str, str | None] = {}
        """The ledger's records as the storage must have them, with None for deleted ones."""
        self.rows: dict[str, str] = {}
        """All rows as if none were packed."""
        self._homes: dict[str, str] = {}
        """The pack of each packed row."""
        self.counts: Counter[str] = Counter()
        """How many packs of each kind were made, rewritten and dropped."""
        self._packs: dict[str, dict[str, str]] = {}
        """The rows of each pack."""

    def on_commit(self, writes: Mapping[str, str | None]) -> Batch:
        """Apply the writes of a committed batch, and return the rows that they change or remove."""
        self.records.update(writes)
        left: list[str] = []
        packs = [key for key in writes if key.startswith(PACK)]
        for pack in packs:
            self._count(pack, pack in self._packs, writes[pack] is not None)
            left += self._packs.pop(pack, ())
        for key in left:
            del self._homes[key]
        entered = [key for pack in packs for key in self._enter(pack, writes[pack])]
        batch = Batch()
        for key in dict.fromkeys([*(key for key in writes if not key.startswith(PACK)), *left, *entered]):
            if (loose := self.records.get(key)) is not None:
                assert key not in self._homes, f"{key} is both loose and in {self._homes[key]}"
                batch.written[key] = loose
            elif key in self._homes:
                self._on_packed(key, self._packs[self._homes[key]][key], batch)
            elif key in self.rows:
                batch.removed[key] = self.rows.pop(key)
        self.rows |= batch.written
        return batch

    def _count(self, pack: str, existed: bool, exists: bool) -> None:
        if existed or exists:
            change = "rewritten" if existed and exists else "made" if exists else "dropped"
            self.counts[f"{pack.split('/')[1]} {change}"] += 1

    def _enter(self, pack: str, text: str | None) -> Iterator[str]:
        if text is None:
            return
        rows = self._packs[pack] = {}
        for key, row in _unpacked(json.loads(from_stored(text))):
            assert key not in self._homes, f"{key} is in both {self._homes[key]} and {pack}"
            self._homes[key], rows[key] = pack, json.dumps(row)
            yield key

    def _on_packed(self, key: str, text: str, batch: Batch) -> None:
        """Check that a packed row equals its committed version.

        Only a result or an idempotency key may be written straight into a pack.
        """
        if key not in self.rows or _row_fields(key, self.rows[key]) != _row_fields(key, text):
            assert key.startswith(("Result/", "Key/")), f"{key} was {self.rows.get(key)}, and is packed as {text}"
            batch.written[key] = text


def _row_fields(key: str, text: str) -> tuple[Any, ...]:
    """Parse a row into a tuple of its fields, for comparison.

    The texts cannot be compared directly, because they may omit different default values.
    """
    tag, _, id = key.partition("/")
    row = Table({key: text})[_KINDS[tag]][id]
    if isinstance(row, Job) and row.operator in ATOMIC:  # the leader learns their versions only from the commit
        row.steps = tuple(evolve(step, records=()) for step in row.steps)
    return astuple(row)


def _unpacked(pack: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    items = [json.loads(line) for line in zlib.decompress(b64decode(pack["data"])).split(b"\n")]
    assert len(items) == pack["count"], f"the pack {pack['id']} has {len(items)} items, and counts {pack['count']}"
    for item in items:
        for tag, row in _rows_of(pack["kind"], item):
            yield f"{tag}/{row['id']}", row


def _rows_of(kind: str, item: Any) -> Iterator[tuple[str, Any]]:
    if kind in ("Run", "Call"):
        yield "Job", item.pop("job")
        yield from ((_TAGS_IN_A_RUN[field], row) for field, rows in item.items() for row in rows)
    else:
        yield _TAGS_OF_OTHER_PACKS.get(kind, kind), item
