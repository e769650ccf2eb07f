"""The ledger's rows in memory, and the records that store them. A long row takes several records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Any, TypeVar

import mmh3
import msgspec

from dida.base import decoding
from dida.base.versions import Version
from dida.blobs.references import PREFIX, digests_in
from dida.errors import BadRequest
from dida.scheduler.ledger.store.effects import Acknowledge, LedgerEffect
from dida.scheduler.ledger.store.row_text import from_stored, to_stored
from dida.scheduler.ledger.store.rows import TAGS, Job, Row
from dida.scheduler.ledger.store.slices import finish

R = TypeVar("R", bound=Row)
Writes = dict[str, str | None]
Batch = tuple[Writes, list[LedgerEffect]]
"""Changes that must be committed together, and the effects that may happen afterwards."""

MAX_RECORD_CHARACTERS = 100_000
"""The most characters in one storage record. Each character takes at most four bytes on the wire."""
LEADER, STAGED = "leader", "staged/"
"""The storage key of the leader's row, and the key prefix of the records that stage a large commit.

These records belong to `dida.scheduler.ledger.leading.leadership`.
"""

_encode = msgspec.json.Encoder(enc_hook=str).encode
_DECODERS = {tag: decoding.decoder(kind, dec_hook=lambda _, text: Version.parse(text)) for kind, tag in TAGS.items()}


def parts(text: str, length: int = 0) -> list[str]:
    """Cut a text into pieces of a `length`, by default the most that fits a record."""
    length = length or MAX_RECORD_CHARACTERS
    return [text[start : start + length] for start in range(0, len(text), length)]


def record_of(row: Row) -> Writes:
    """Return the storage write for a short row, without adding the row to a table. See `Table.add_committed`."""
    return {f"{TAGS[type(row)]}/{row.id}": to_stored(row, _encode(row), may_compress=False)}


def _names(key: str, count: int) -> Iterator[str]:
    return (f"+{number}/{key}" if number else key for number in range(count))


class Table:
    """All rows of the ledger, by kind and id.

    Changes to rows are buffered until `flush`, along with the `effects` that must wait for their commit. Loading raises
    BadRequest for a row of an unknown kind, because skipping the row could lose work.
    """

    def __init__(self, records: Mapping[str, str], record_characters: int = 0) -> None:
        self.effects: list[LedgerEffect] = []
        self.closed: list[Batch] = []
        """The batches that must be committed before the changes that `flush` returns, oldest first."""
        self.long_values = 0
        """The characters of the long inputs and outcomes that have arrived since the last flush."""
        self.command_bytes = 0
        """The estimated size of the flows' commands and outputs that await a commit, also in closed batches."""
        self._closed_rows: set[tuple[type[Row], str]] = set()
        self._record_characters = record_characters or MAX_RECORD_CHARACTERS
        self.blobs: dict[tuple[type[Row], str], set[str]] = {}
        """The hashes of the blobs that each stored row names, if it names any."""
        self._rows: dict[type[Row], dict[str, Any]] = {kind: {} for kind in TAGS}
        self._dirty: dict[tuple[type[Row], str], None] = {}
        self._long: dict[str, list[int | None]] = {}
        """For each row that has several records, the hashes of their stored texts. None stands for an unknown text."""
        self._pieces: dict[str, str] = {}
        """While loading, the records of the rows that may have several, which can be on different pages."""
        self.load_page(records)
        finish(self.load_long_rows())

    def load_page(self, records: Mapping[str, str]) -> None:
        """Decode some of the stored records. After the last page, `load_long_rows` must follow."""
        for key, text in records.items():
            if key.startswith("+"):
                self._pieces[key] = text
            elif (tag := key.partition("/")[0]) in _DECODERS:
                if len(text) == self._record_characters:
                    self._pieces[key] = text
                else:
                    self._load_row(tag, text)
            elif key != LEADER and not key.startswith(STAGED):
                raise BadRequest(f"the ledger has a row of the unknown kind {tag!r}: upgrade this scheduler")

    def load_long_rows(self) -> Iterator[None]:
        """Join and decode the rows that may have several records, and yield after each."""
        for key in [key for key in self._pieces if not key.startswith("+")]:
            pieces = [self._pieces.pop(key)]
            while len(pieces[-1]) == self._record_characters and (
                more := self._pieces.pop(f"+{len(pieces)}/{key}", "")
            ):
                pieces.append(more)
                self._long[key] = [None] * len(pieces)
            self._load_row(key.partition("/")[0], "".join(pieces))
            yield
        self._pieces.clear()

    def _load_row(self, tag: str, stored: str) -> None:
        row = _DECODERS[tag].decode(text := from_stored(stored))
        self._rows[type(row)][row.id] = row
        if PREFIX in text:
            self.blobs[type(row), row.id] = digests_in(text)

    def __getitem__(self, kind: type[R]) -> dict[str, R]:
        return self._rows[kind]

    def put(self, row: Row) -> None:
        """Add a row, or note that it has changed. It is encoded at the next flush, as it is then."""
        self._rows[type(row)][row.id] = row
        self._dirty[type(row), row.id] = None

    def add_committed(self, row: Row, records: Writes) -> None:
        """Add a row that is already stored. `records` are the committed writes, which include the row's `record_of`."""
        self._rows[type(row)][row.id] = row
        text = records[f"{TAGS[type(row)]}/{row.id}"]
        if text and PREFIX in text:
            self.blobs[type(row), row.id] = digests_in(text)

    def is_dirty(self, row: Row) -> bool:
        """Return True if the row will be written by the next flush."""
        return (type(row), row.id) in self._dirty

    def awaits_commit(self, row: Row) -> bool:
        """Return True if the row is dirty, or has a change in a closed batch."""
        key = type(row), row.id
        return key in self._dirty or key in self._closed_rows

    def remove(self, row: Row) -> None:
        """Delete a row."""
        del self._rows[type(row)][row.id]
        self._dirty[type(row), row.id] = None

    def close_batch(self) -> None:
        """Set the changes so far aside, so that they can be committed without the later ones."""
        self._closed_rows.update(self._dirty)
        command_bytes = self.command_bytes
        self.closed.append(self.flush())
        self.command_bytes = command_bytes
        self.effects.append(Acknowledge())  # a table without effects may wait for the next heartbeat

    def take_closed(self) -> list[Batch]:
        """Return the closed batches for their commit, and forget them."""
        batches, self.closed, self._closed_rows = self.closed, [], set()
        return batches

    def flush(self) -> Batch:
        """Return the changes since the last flush, and the effects that may happen once all of them are committed."""
        writes: Writes = {}
        for kind, id in self._dirty:
            key, row = f"{TAGS[kind]}/{id}", self._rows[kind].get(id)
            text = None if row is None else to_stored(row, _encode(row))
            if text and PREFIX in text:
                self.blobs[kind, id] = digests_in(text)
            elif self.blobs:
                self.blobs.pop((kind, id), None)
            if key in self._long or len(text or "") > self._record_characters:
                writes.update(self._changed_pieces(kind, key, parts(text or "", self._record_characters)))
            else:
                writes[key] = text
        effects, self.effects, self._dirty = self.effects, [], {}
        self.long_values = self.command_bytes = 0
        return writes, effects

    def _changed_pieces(self, kind: type[Row], key: str, pieces: list[str]) -> Iterator[tuple[str, str | None]]:
        """Yield the writes that make `pieces` the records of a long row.

        A job's row begins with its input, so its first records rarely change, and are not written again. Other rows are
        written whole, since the flush of a speculative step may never be committed (`Proposals.take`).
        """
        before = self._long.pop(key, [])
        hashes = [mmh3.hash128(piece) if kind is Job else None for piece in pieces]
        if len(pieces) > 1:
            self._long[key] = hashes
        for name, piece, new, old in zip_longest(_names(key, max(len(pieces), len(before))), pieces, hashes, before):
            if new is None or new != old:
                yield name, piece
