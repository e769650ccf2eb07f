"""Detects changes to the records for which steps are waiting (`dida.scheduler.ledger.steps.waiters`).

The storage's change feed only says which records to read. After a gap in the feed, or under a new leader, all awaited
records are read, so no wake-up depends on the feed being complete.
"""

from __future__ import annotations

from itertools import takewhile

from dida.base.timestamps import Timestamp
from dida.errors import DidaError
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import ReadVersion, Wait, WatchRecords
from dida.scheduler.core.election import Election
from dida.scheduler.core.tasks import Work
from dida.scheduler.ledger.leading.leadership import POLL_SECONDS
from dida.scheduler.ledger.ledger import Ledger

MAX_CONCURRENT_READS = 16
"""The most records that are read concurrently."""
WATCH_SECONDS = 1.0
"""The timeout of one request for changes, after which the watched key prefix is chosen again."""
WATCH_INTERVAL, GAP_INTERVAL = 0.005, 0.25
"""The pauses between two reads of the change feed, in seconds: normally, and after the feed has missed changes."""


class RecordWatch:
    """Watches the records that steps are waiting for. It stops when no step waits, or the leader's term ends."""

    def __init__(self, context: Context, election: Election, ledger: Ledger) -> None:
        self._context = context
        self._election = election
        self._ledger = ledger
        self._waiters = ledger.jobs.waiters
        self._watched: set[int] = set()
        self._readers = 0

    def check(self) -> None:
        """If steps are waiting, watch every storage group for changes, and read the records that may have changed."""
        if not self._is_needed():
            return
        for group in set(range(max(1, len(self._context.storage.groups)))) - self._watched:
            self._watched.add(group)
            self._context.tasks.start(self._watch(group))
        for _ in range(min(len(self._waiters.unread), MAX_CONCURRENT_READS - self._readers)):
            self._readers += 1
            self._context.tasks.start(self._read())

    def _is_needed(self) -> bool:
        return bool(self._waiters.keys) and self._election.state.ledger is self._ledger

    def _prefix(self) -> str:
        keys = self._waiters.keys.keys()
        pairs = zip(keys[0], keys[-1], strict=False) if keys else ()
        return "".join(first for first, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))

    def _watch(self, group: int) -> Work[None]:
        waiters = self._waiters
        after: Timestamp | None = None
        while self._is_needed():
            prefix = self._prefix()
            found = yield WatchRecords(group, prefix, after, WATCH_SECONDS)
            if isinstance(found, DidaError):
                after = None
                yield Wait(seconds=POLL_SECONDS)
                continue
            changed, following, gap = found
            if gap or after is None or not self._prefix().startswith(prefix):
                changed = waiters.keys
            waiters.unread |= {key: None for key in changed if key in waiters.keys}
            after = following
            self.check()
            yield Wait(seconds=GAP_INTERVAL if gap else WATCH_INTERVAL)
        self._watched.discard(group)

    def _read(self) -> Work[None]:
        unread = self._waiters.unread
        while unread and self._is_needed():
            del unread[key := next(iter(unread))]
            if isinstance(version := (yield ReadVersion(key)), DidaError):
                unread[key] = None
                yield Wait(seconds=POLL_SECONDS)
            elif self._is_needed():
                self._election.guarded(self._waiters.on_version, key, version)
                self._election.wake()
        self._readers -= 1
