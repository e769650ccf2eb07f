"""A replica's in-memory log of updates, divided into *streams*. A stream is a gapless sequence of one member's writes
or commits. Its oldest records are truncated once all members have them.

`have` is the replica timestamp: `have[s] = n` exactly when all records 1..n of stream s were received.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice, takewhile
from operator import attrgetter

from attrs import define, field

from dida.protocols.replication.records import Range, Record
from dida.storage.replication.base.batches import MAX_BATCH_CHARACTERS
from dida.storage.replication.base.streams import is_commit
from dida.storage.replication.records.executed import bytes_of_journal

Place = tuple[str, int]
"""Identifies a log record by its stream and sequence number."""

_key_of = attrgetter("key")
_value_of = attrgetter("value")


@define
class Log:
    """The records that were accepted and that some member may not have."""

    have: dict[str, int] = field(factory=dict)
    _records: dict[str, deque[Record]] = field(factory=dict)
    size: int = 0
    bytes: int = 0
    """The approximate size of the log's records in bytes. Message sizes are estimated in the same way."""

    def append(self, record: Record) -> None:
        """Append the next record of its stream."""
        stream = record.stream
        assert record.seq == self.have.get(stream, 0) + 1, f"{stream}: {record.seq} does not continue the log"
        self.have = {**self.have, stream: record.seq}
        self._records.setdefault(stream, deque()).append(record)
        self.size += 1
        self.bytes += bytes_of(record)

    def accept(self, given: Range) -> tuple[Record, ...]:
        """Append the records of `given` that are new here, and return them.

        Nothing is appended if that would leave a gap. Appending also stops at the first record that depends on a commit
        that is not logged here. So a replica that has a version also has the commits that led to it.
        """
        have = self.have.get(given.stream, 0)
        if given.base > have:
            return ()
        new = tuple(takewhile(self._has_commits, given.records[have - given.base :]))
        if new:
            self.have = {**self.have, given.stream: have + len(new)}
            self._records.setdefault(given.stream, deque()).extend(new)
            self.size += len(new)
            self.bytes += sum(map(bytes_of, new))
        return new

    def _has_commits(self, record: Record) -> bool:
        own = record.stream
        return not any(is_commit(s) and s != own and self.have.get(s, 0) < n for s, n in record.prev.items())

    def since(self, known: Mapping[str, int], wanted: Mapping[str, int]) -> tuple[Range, ...]:
        """Return the records after timestamp `known` and up to `wanted`, as many as fit into one message.

        A stream is skipped if its first needed record has been truncated. The receiver then needs a snapshot.

        Commits come first, because the receiver needs them before it can log the records that depend on them. At least
        one record is taken from each stream of commits, even if the message is full.
        """
        ranges = []
        room = MAX_BATCH_CHARACTERS
        for stream in sorted(wanted, key=_commits_first):
            base = known.get(stream, 0)
            records = self._records.get(stream)
            cut = self.truncated(stream)
            count = min(wanted[stream], self.have.get(stream, 0)) - base
            if count <= 0 or not records or base < cut:
                continue
            taken: list[Record] = []
            for record in islice(records, base - cut, base - cut + count):
                if room <= 0 and (taken or not is_commit(stream)):
                    break
                taken.append(record)
                room -= bytes_of(record)
            if taken:
                ranges.append(Range(stream, base, tuple(taken)))
        return tuple(ranges)

    def truncated(self, stream: str) -> int:
        """Return how many records have been truncated from the start of a stream."""
        return self.have.get(stream, 0) - len(self._records.get(stream, ()))

    def truncate(self, stream: str, upto: int) -> list[Record]:
        """Remove and return the records up to `upto`."""
        records = self._records.get(stream)
        gone = []
        while records and records[0].seq <= upto:
            gone.append(records.popleft())
        self.size -= len(gone)
        self.bytes -= sum(map(bytes_of, gone))
        return gone

    def dump(self) -> tuple[Range, ...]:
        """Return all records that are here."""
        return tuple(Range(s, self.truncated(s), tuple(records)) for s, records in self._records.items() if records)

    def load(self, dumped: Iterable[Range]) -> None:
        """Append the records from `dump`. Each stream in this log must end just before its dumped records."""
        for given in dumped:
            for record in given.records:
                self.append(record)

    def streams(self) -> list[str]:
        """Return the names of the streams that have records in the log."""
        return [stream for stream, records in self._records.items() if records]

    def restart(self, base: Mapping[str, int]) -> None:
        """Empty the log, and continue from the timestamp `base`. Streams that it does not name are forgotten."""
        self._records.clear()
        self.size = self.bytes = 0
        self.have = dict(base)


def _commits_first(stream: str) -> tuple[bool, str]:
    return not is_commit(stream), stream


def bytes_of(record: Record) -> int:
    carried = bytes_of_journal(record.journal) if record.journal is not None else 0
    if record.rows:
        keys = sum(map(len, map(_key_of, record.rows)))
        carried += 100 * len(record.rows) + keys + sum(map(len, filter(None, map(_value_of, record.rows))))
    return 100 + len(record.key) + len(record.value or "") + carried
