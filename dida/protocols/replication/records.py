"""The updates that storage nodes send each other, log and prepare."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from dida.base.versions import Version
from dida.protocols.replication.keys import HEARTBEAT_ROWS, LEDGER
from dida.protocols.wire.messages import FIRST, Counter, Epoch, Journal


class Transaction(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The checks and writes of a `commit` request, by stored key. It has at least one key."""

    checks: dict[str, Version | None]
    writes: dict[str, str | None]
    earlier: dict[str, list[str | None]] = {}
    """Values that a key has on its way to the one in `writes`. Each becomes a version."""

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple({**self.checks, **self.writes})

    @property
    def first_key(self) -> str:
        return next(iter(self.checks or self.writes))

    @property
    def ledger(self) -> bool:
        return self.first_key.startswith(LEDGER)

    @property
    def user_keys(self) -> list[str]:
        """The users' keys in a commit of the ledger."""
        return [key for key in self.keys if not key.startswith(LEDGER)] if self.ledger else []


class Row(Struct, frozen=True, array_like=True, gc=False):
    """One key of a multi-key record. A key that gets several versions has a row for each, oldest first."""

    key: str
    number: Counter
    """Of its new version; 0 if the key is only checked."""
    value: str | None
    base: tuple[int, int] | None
    """Number and replica of the key's newest version before the commit."""
    reported: bool
    """True if the reply names the key."""

    def is_outdated_by(self, version: Version) -> bool:
        return self.base is None or Version(*self.base) < version


class Record(Struct, frozen=True, array_like=True, gc=False):
    """One update in the log: the `seq`-th of its stream, depending on what `prev` covers."""

    stream: str
    seq: Counter
    prev: dict[str, Counter]
    key: str
    number: Annotated[int, Meta(ge=0)]
    replica: int
    value: str | None
    """None: a tombstone, the record is deleted."""
    id: str | None = None
    lowest: Counter = 0
    journal: Journal | None = None
    rows: tuple[Row, ...] = ()
    """All keys of a `commit`. Then `key` is the first of them, and `number` is 0: releases that would ignore the rows
    reject that number."""

    @property
    def keys(self) -> Sequence[str]:
        """The keys that it writes or checks."""
        return list({row.key: None for row in self.rows}) if self.rows else (self.key,)

    @property
    def writes(self) -> Sequence[Row | Record]:
        """Its new versions, each with `key`, `number` and `value`."""
        if self.rows:
            return [row for row in self.rows if row.number]
        return () if self.note else (self,)

    def is_same(self, other: Record) -> bool:
        """Return True if both are one update, whether or not they have their place in the stream yet."""
        return self.id == other.id and self.number == other.number and self.stream == other.stream

    @property
    def note(self) -> bool:
        """True if the record changes nothing: it carries a part of a run's journal."""
        return self.journal is not None and self.journal.verb == "n"

    @property
    def is_heartbeat(self) -> bool:
        """True for a commit in which a scheduler only shows that it leads."""
        return HEARTBEAT_ROWS.issuperset(self.keys)

    @property
    def epoch(self) -> Epoch:
        """The execution that an update of a run belongs to."""
        return self.journal.epoch if self.journal is not None else FIRST

    @property
    def version(self) -> Version:
        return Version(self.number, self.replica)

    @property
    def ts(self) -> dict[str, int]:
        """`prev` with the stream's own entry set to `seq`."""
        return {**self.prev, self.stream: self.seq}


class Range(Struct, frozen=True, array_like=True):
    """A gapless run of records of one stream: `base + 1` and on."""

    stream: str
    base: Counter
    records: tuple[Record, ...]


class PreparedId(NamedTuple):
    """Identifies a prepared record."""

    home: str
    """The incarnation that coordinates its transaction."""
    txn: int
    round: int


class Prepared(Struct, frozen=True, array_like=True):
    """A record that a member has prepared, invisible and in no stream: all it lacks is its place."""

    home: str
    txn: Counter
    round: Counter
    record: Record
    base: Version | None = None
    """The version of the key that it replaces: a newer one that is logged ends it."""

    @property
    def name(self) -> PreparedId:
        return PreparedId(self.home, self.txn, self.round)
