"""The state that a storage client retains between operations: the ids of its updates, and what it has seen.

- `RequestIds`: ids with which an update can be retried and is executed once. `RunUpdate` is their equivalent in a run.
- `CausalContext`: the updates that one client (a run, a script) has seen, which its later reads must see too.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from msgspec import Struct

from dida import errors
from dida.base.records import Access, Record
from dida.base.timestamps import Timestamp, merge_into
from dida.base.versions import Version
from dida.errors import DidaError
from dida.protocols.wire.messages import Journal

MAX_LOST_STREAMS = 1000
"""The maximum number of lost update streams that a client remembers.

A stream is the sequence of updates that one storage node makes until it restarts or rejoins.
"""
MAX_RECORDS = 2000
"""The most accesses to records that one step reports."""


class KnownValues(Struct, frozen=True):
    """Size limits, in characters, for a run's cache of the values that it has read or written.

    The run's later steps can read from that cache on any worker.
    """

    value: int = 4096
    """The maximum length of a value that is cached."""
    run: int = 32 * 1024
    """The maximum total length of one run's cached keys and values."""


KNOWN_VALUES = KnownValues()


class RequestIds:
    """Issues the ids of one session's updates, in the form `SESSION:N`, and tracks which may still be retried."""

    def __init__(self, session: str) -> None:
        self._session = self._name = session
        self._pid = os.getpid()
        self._generation = 1
        self._last = 0
        self._open: dict[int, None] = {}

    @property
    def session(self) -> str:
        """The session's name. A forked child gets a new one, so that its update ids differ from its parent's."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._session = self._name = os.urandom(8).hex()
            self._open.clear()
        return self._session

    def take(self) -> int:
        """Return a new update number. It counts as retryable until it is passed to `close`."""
        self._last += 1
        self._open[self._last] = None
        return self._last

    def close(self, number: int) -> None:
        """Record that the update with this number will not be retried any more."""
        self._open.pop(number, None)

    @property
    def lowest(self) -> int:
        """The lowest number that may still be retried."""
        return next(iter(self._open), self._last + 1)

    def renew(self) -> None:
        """Begin a session with a new name, as when the replicas have forgotten an idle one."""
        self._generation += 1
        self._session = f"{self._name}-{self._generation}"
        self._open.clear()


class RunUpdate:
    """Supplies the id for one storage update of a run, and the journal data that is stored with it.

    The journal records the results of storage calls, for replay. Each execution of the run uses new update numbers.
    """

    lowest = 0
    """The lowest update number that may still be retried.

    It is always 0, because the storage must remember all of a run's updates until the run finishes.
    """

    def __init__(self, run: str, next_number: Callable[[], int], journal: Journal, last: bool = False) -> None:
        """`next_number` returns a number that the run has never used. `last` is True in the run's final step."""
        self.last = last
        self.session = run
        self.journal = journal
        self.take = next_number

    def close(self, number: int) -> None:
        """Do nothing: the run's updates are forgotten when it has ended."""

    def renew(self) -> None:
        """Raise session-expired: the replicas have forgotten the run, so it is unknown which updates were applied."""
        raise DidaError(errors.SESSION_EXPIRED, f"the storage has forgotten the updates of {self.session}")


class CausalContext(Struct):
    """Tracks which updates a client has seen, as the timestamp `after`, so that later reads see them too.

    If `versions` is set, reads are also repeatable. Each key is then pinned to the version that the client has read or
    written.
    """

    after: Timestamp = {}
    versions: dict[str, Version] | None = None
    found: dict[str, Record] = {}
    """The cached records, by key. Used only if `versions` is set.

    It holds the records that failed conditional updates returned, and values saved for later reads.
    """
    records: dict[Access, None] = {}
    """The distinct accesses to records so far, in order, up to MAX_RECORDS. Filled only if `versions` is set."""
    lost: Timestamp = {}
    """The updates that this client had seen and that the storage has lost. Filled only if `versions` is set."""
    on_gone: Callable[[Timestamp], None] = lambda lost: None
    """A callback for updates that this client had seen and that the storage has lost.

    It gets the entries that were removed from `after`. It is called only if `versions` is None.
    """
    limits: KnownValues = KNOWN_VALUES
    keeps_trying: Callable[[], bool] | None = None
    """While this returns True, the client's operations retry past their deadlines. An update keeps its id."""
    _kept: dict[str, int] = {}
    """The size, key plus value, of each record in `found` that may be evicted."""
    _size: int = 0
    _gone: dict[str, None] = {}
    """The keys most recently removed from the timestamp `after`, because the storage lost their updates."""

    def wanted(self, key: str) -> Version | None:
        """Return the version to which reads of `key` are pinned, or None."""
        return self.versions.get(key) if self.versions is not None else None

    def known(self, key: str, version: Version | None) -> Record | None:
        """Return the cached record if it can answer this read without a replica, or else None."""
        record = self.found.get(key)
        if record is None or record.version != self.wanted(key) or version not in (None, record.version):
            return None
        return record

    def on_known(self, record: Record) -> None:
        """Record a read of `record`, unless a refused update has already found that version."""
        if Access("refused", record.key, record.version) not in self.records:
            self.on_version("read", record.key, record.version)

    def on_found(self, record: Record) -> None:
        """Cache the current record that a failed conditional update has returned.

        The record counts as read, even if the storage soon discards that version.
        """
        if self.versions is not None:
            self.on_version("refused", record.key, record.version)
            if record.key in self._kept:
                self._size -= self._kept.pop(record.key)
            self.found[record.key] = record

    def unpin(self, key: str) -> Version | None:
        """Stop pinning reads of `key` to one version. Return that version, or None if there was none.

        This is called when a refused update has shown that the version is stale.
        """
        pinned = self.versions.pop(key, None) if self.versions is not None else None
        if pinned is not None:
            self.drop(key)
            self.records.pop(Access("read", key, pinned), None)  # a lagging replica may return it once more
            if len(self.records) < MAX_RECORDS:
                self.records[Access("stale", key, pinned)] = None
        return pinned

    def keep(self, key: str, value: str, version: Version) -> None:
        """Cache a value that was read or written, unless it is too long, and evict the oldest beyond the limit."""
        self.drop(key)
        if len(value) > self.limits.value:
            return
        self.found[key] = Record(key, value, version)
        size = self._kept[key] = len(key) + len(value)
        self._size += size
        while self._size > self.limits.run:
            oldest = next(iter(self._kept))
            self._size -= self._kept.pop(oldest)
            del self.found[oldest]

    def drop(self, key: str) -> None:
        """Remove a record from the cache."""
        if key in self._kept:
            self._size -= self._kept.pop(key)
        self.found.pop(key, None)

    def on_version(self, how: str, key: str, version: Version) -> None:
        """Record an access to a key, and pin later reads of the key to this version.

        A read does not replace an existing pin. Nothing happens if `versions` is None. See `Access.how` for the values
        of `how`.
        """
        if self.versions is not None:
            if how != "read" or key not in self.versions:
                self.versions[key] = version
            if len(self.records) < MAX_RECORDS:
                self.records[Access(how, key, version)] = None

    def on_reply(self, fields: Mapping[str, Any]) -> None:
        """Merge the timestamp of a reply into `after`."""
        after = fields.get("after")
        if isinstance(after, dict):
            merge_into(self.after, after)
        if "run" in fields:  # a run's timestamp may be old, and name updates that are known to be lost
            if "lost" in fields:
                self.on_lost(fields)
            for stream in [stream for stream in self.after if stream in self._gone]:
                del self.after[stream]

    def on_lost(self, fields: Mapping[str, Any]) -> bool:
        """Handle a reply that reports lost updates, by removing them from the timestamp `after`.

        Later operations then do not fail because of the same loss. Return True if another operation of this client has
        already reported it. If `versions` is set, the updates are added to `lost`, and the result is always False.
        """
        lost = fields.get("lost")
        lost = lost if isinstance(lost, dict) else {}
        dropped = {stream: self.after.pop(stream) for stream in lost if stream in self.after}
        if self.versions is not None:
            self.lost |= dropped
            return False
        before = bool(lost) and all(stream in self._gone for stream in lost) and not dropped
        self._gone.update(dict.fromkeys(dropped))
        while len(self._gone) > MAX_LOST_STREAMS:
            del self._gone[next(iter(self._gone))]
        if dropped:
            self.on_gone(dropped)
        return before
