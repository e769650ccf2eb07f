"""Backs up the state that a storage node discards when the other side of a network partition has won.

The first attempt blocks. The node is then in no view, so nobody waits for it, and the memory is free before the group's
state arrives. If it fails, a node with a data directory exits, which leaves its state there. A node without one keeps
the state in memory, and tries again in a thread: it is a member by then, and would be removed for a pause.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from math import inf
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Any, NamedTuple

from attrs import evolve
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from dida.errors import UserError
from dida.process.clock import utc
from dida.storage.replication.replica import Replica
from dida.storage.replication.state.replica_state import ReplicaState
from dida.storage.server.rescue import DISCARDED_SUFFIX, StateCopy, usual_directories

if TYPE_CHECKING:
    from dida.storage.server.disk_log import DiskLog

RETRY_INTERVAL = 5.0
"""The minimum seconds to wait before a failed backup is retried in the background.

If the last retry was slow, the wait is ten times as long as that retry took.
"""
WHY = "this node gives up updates that its group lacks"

_log = Logger("dida.storage.discarded")


class _Unsaved(NamedTuple):
    copy: StateCopy
    size: int
    """The bytes that the unsaved state counts against `--max-memory`."""


class DiscardedStates:
    """Saves what one replica discards."""

    def __init__(self, reactor: Any, replica: Replica, disk: DiskLog | None, identity: dict[str, Any]) -> None:
        self._reactor = reactor
        self._replica = replica
        self._disk = disk
        self._identity = identity
        self._unsaved: deque[_Unsaved] = deque()
        self._problem = ""
        """Why the last attempt failed."""
        self._timer: IDelayedCall | None = None
        self._retrying: Deferred[None] | None = None
        if disk is not None and (discarded_at := disk.last_discarded_at()) > -inf:
            replica.membership.losses.discarded_at = min(reactor.seconds(), discarded_at)
            replica.membership.losses.backup = _last_backup(disk.path)

    def save(self, state: ReplicaState) -> None:
        """Write a backup of a state that the replica is about to drop. It blocks."""
        copy = StateCopy(state, self._identity, self._reactor.seconds())
        try:
            self._note_saved(copy, self._write(copy))
        except UserError as problem:
            if self._disk is not None:
                self._disk.fail_to_save(str(problem), self._room_to_rejoin(state))
                return
            self._problem = str(problem)
            self._unsaved.append(_Unsaved(copy, state.store.bytes))
            self._count_memory(state.store.bytes)
            _log.critical("{text}", text=self.problems()[0])
            self._retry_later(0.0)

    def problems(self) -> list[str]:
        """Return a warning for the node's status while a discarded state is not backed up, or else an empty list."""
        if not self._unsaved:
            return []
        return [
            f"discarded updates are only in memory, because their backup failed ({self._problem}):"
            " mend that, and do not stop this node before it has saved them"
        ]

    async def stop(self) -> bool:
        """Retry the failed backups one last time before the process exits. Return False if any fails again."""
        if self._retrying is not None:
            await self._retrying
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

        is_saved = True
        for copy, _ in self._unsaved:
            try:
                self._note_saved(copy, self._write(copy))
            except UserError as problem:
                is_saved = False
                text = "the discarded {contents} end with this node, because their backup failed: {problem}"
                _log.critical(text, contents=copy.contents, problem=problem)
        self._unsaved.clear()
        return is_saved

    def _write(self, copy: StateCopy) -> Path:
        name = f"{copy.node_id}-{utc():%Y%m%dT%H%M%SZ}-{token_hex(4)}{DISCARDED_SUFFIX}"
        if self._disk is None:
            return copy.write(name, usual_directories())

        for unfinished in self._disk.path.glob(f"*{DISCARDED_SUFFIX}.new*"):  # from a crash, which dropped nothing
            with suppress(OSError):
                unfinished.unlink()
        return copy.write(name, [self._disk.path])

    def _room_to_rejoin(self, lost: ReplicaState) -> int:
        """Estimate the disk space, in bytes, that this node needs to rejoin the group after a restart.

        It must back up the `lost` state, and then replace that state with the group's.
        """
        from dida.storage.disk.archive import sizes_of  # a node without --data starts without SQLite

        now = self._reactor.seconds()
        own = sizes_of(lost, now)
        group = sizes_of(self._replica.state, now)  # the snapshot is in use already

        backup_and_orphans = own.checkpoint + own.snapshot
        next_checkpoint = max(own.checkpoint, group.checkpoint)  # the file's growth, and the journal of its old pages
        return backup_and_orphans + group.snapshot + next_checkpoint

    def _note_saved(self, copy: StateCopy, file: Path) -> None:
        self._replica.membership.losses.on_saved(str(file), self._reactor.seconds())
        copy.log_saved(WHY, file)

    def _retry_later(self, last_duration: float) -> None:
        if self._timer is None:
            self._timer = self._reactor.callLater(max(RETRY_INTERVAL, 10 * last_duration), self._start_retry)

    def _start_retry(self) -> None:
        self._retrying = Deferred.fromCoroutine(self._retry())

    async def _retry(self) -> None:
        began = self._reactor.seconds()
        try:
            while self._unsaved:
                copy, size = self._unsaved[0]
                file = await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), self._write, copy)
                self._unsaved.popleft()
                self._count_memory(-size)
                self._note_saved(copy, file)
        except (UserError, MemoryError, RuntimeError) as problem:  # the last is raised if no thread can be started
            self._problem = str(problem)

        self._timer = None
        if self._unsaved:
            self._retry_later(self._reactor.seconds() - began)

    def _count_memory(self, change: int) -> None:
        context = self._replica.context
        context.config = evolve(context.config, own_memory=context.config.own_memory + change)


def _last_backup(folder: Path) -> str:
    """Return the path of the backup from the most recent discard in `folder`, or "" if that discard has none.

    A backup is written just before the discard's `orphans` file, which lists the discarded record versions.
    """
    files = [*folder.glob(f"*{DISCARDED_SUFFIX}"), *folder.glob("orphans-*")]
    files.sort(key=lambda file: (file.lstat().st_mtime_ns, file.suffix != DISCARDED_SUFFIX))
    return next((str(file) for file in reversed(files[-2:]) if file.suffix == DISCARDED_SUFFIX), "")
