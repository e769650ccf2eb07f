"""Finds out when the records change that steps wait for (`dida.ledger.waiters`).

The storage's feed of changes only says which records to read. After a gap in it, or under a new leader, all of them are
read, so no wake-up depends on the feed being complete.
"""

from __future__ import annotations

from os.path import commonprefix

from dida.errors import DidaError
from dida.ledger.leadership import POLL
from dida.ledger.ledger import Ledger
from dida.scheduling.context import Context
from dida.scheduling.effects import ReadVersion, Wait, WatchRecords
from dida.scheduling.election import Election
from dida.scheduling.tasks import Work
from dida.timestamps import Timestamp

WATCH_SECONDS = 1.0
"""The longest wait for changes, after which the prefix of the watch is chosen again."""
WATCH_INTERVAL, GAP_INTERVAL = 0.005, 0.25
"""Seconds between two requests for changes, normally and after a gap."""


class RecordWatch:
    """Works only while steps are waiting in one term's ledger."""

    def __init__(self, context: Context, election: Election, ledger: Ledger) -> None:
        self._context = context
        self._election = election
        self._ledger = ledger
        self._waiters = ledger.jobs.waiters
        self._watched: set[int] = set()
        self._reading = False

    def check(self) -> None:
        """Start whatever is needed now."""
        if not self._is_needed():
            return
        for group in set(range(max(1, len(self._context.storage.groups)))) - self._watched:
            self._watched.add(group)
            self._context.tasks.start(self._watch(group))
        if self._waiters.unread and not self._reading:
            self._reading = True
            self._context.tasks.start(self._read())

    def _is_needed(self) -> bool:
        return bool(self._waiters.keys) and self._election.state.ledger is self._ledger

    def _watch(self, group: int) -> Work[None]:
        waiters = self._waiters
        after: Timestamp | None = None
        while self._is_needed():
            prefix = commonprefix([min(waiters.keys), max(waiters.keys)])  # noqa: RUF071 - these are no paths
            found = yield WatchRecords(group, prefix, after, WATCH_SECONDS)
            if isinstance(found, DidaError):
                after = None
                yield Wait(seconds=POLL)
                continue
            changed, following, gap = found
            changed = waiters.keys if gap or after is None else changed
            waiters.unread |= {key: None for key in waiters.keys if key in changed or not key.startswith(prefix)}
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
                yield Wait(seconds=POLL)
            elif self._is_needed():
                self._election.guarded(self._waiters.on_version, key, version)
                self._election.wake()
        self._reading = False
