"""Saves a scheduler's non-durable runs to its local disk, so that a reply can wait until its run is saved.

Saves run in a separate thread, one at a time. Changes made during a save go into the next batch.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from attrs import define, field
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.python.threadpool import ThreadPool

from dida.errors import DidaError, UserError
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.archive.run_table import NotNow, Row, RunTable
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.kept_run import decoded, encoded, kept
from dida.storage.disk.folder import DataFolder

RETRY_PAUSE_SECONDS = 1.0
"""Seconds before a save is retried after a temporary failure, such as a full disk."""
SLOW_SAVE_SECONDS = 1.0
"""A save that takes more than this many seconds is logged as slow."""
SAVE_TIMEOUT_SECONDS = 10
"""Seconds that one save may take before the disk counts as failed.

If the whole process is paused, the pause counts as only one second.
"""
DISK_FAILED = 74
"""The exit status after a disk failure. The disk's contents are then unknown, so no further reply may be sent."""

_log = Logger("dida.scheduler.keeping")


@define(eq=False)
class _Batch:
    """Runs that are saved together."""

    rows: dict[str, Row] = field(factory=dict)
    waiting: list[Deferred[None]] = field(factory=list)

    def saved(self) -> Deferred[None]:
        """Return a Deferred that fires when this batch is saved."""
        done: Deferred[None] = Deferred()
        self.waiting.append(done)
        return done


class Keeping:
    """Saves one scheduler's runs. `die` is called with an exit status when the disk fails."""

    def __init__(self, reactor: Any, table: RunTable, die: Callable[[int], None] = os._exit) -> None:
        self.problem = ""
        """Why runs currently cannot be saved, or an empty string. While it is set, new non-durable runs are refused."""
        self._reactor = reactor
        self._table = table
        self._die = die
        self._pool = ThreadPool(1, 1, "runs on disk")
        self._next = _Batch()
        self._saving: _Batch | None = None
        self._call: IDelayedCall | None = None
        """The timer that starts the next save."""
        self._began = 0.0
        self._watchdog: IDelayedCall | None = None
        """The watchdog timer, which counts the seconds that the current save takes."""
        self._save_finished: Deferred[None] | None = None
        """During shutdown, a Deferred that fires when the current save has succeeded or failed."""

    def load(self, executions: Executions, now: float) -> None:
        """Restore the runs that are on disk into `executions`. Raises UserError if they cannot be read."""
        for row in self._table.load():
            if row.run is None:
                executions.ids.forget(row.id)
                continue
            try:
                executions.restore(decoded(row.run), now)
            except DidaError as problem:
                raise UserError(f"run {row.id} in {self._table.path} is damaged: {problem}") from None

    def start(self) -> None:
        """Start the thread that writes to the disk."""
        self._pool.start()

    async def stop(self) -> None:
        """Try to save the remaining changes, and close the file."""
        if self._call is not None:
            self._call.cancel()
        tries = 0
        while self._saving is not None or (self._next.rows and tries < 2):
            self._save_finished = Deferred()
            if self._saving is None:
                tries += 1
                self._begin()
            await self._save_finished
        if self._next.rows:
            _log.error("{runs} runs could not be saved: {problem}", runs=len(self._next.rows), problem=self.problem)
        self._pool.stop()
        self._table.close()

    def save(self, run: ExecutionRecord) -> Deferred[None]:
        """Save a run's current state. The Deferred fires once that state would survive a crash."""
        return self._put(Row(run.id, run.state != GOING_ON, encoded(kept(run, self._reactor.seconds()))))

    def drop(self, id: str) -> None:
        """Delete a run's saved state from the disk, and leave only its id.

        This is done, for example, when a run is deleted or another scheduler takes it over.
        """
        self._put(Row(id, True, None))

    def _put(self, row: Row) -> Deferred[None]:
        self._next.rows[row.id] = row
        if self._saving is None and self._call is None:
            self._call = self._reactor.callLater(0, self._begin)
        return self._next.saved()

    def saved(self, id: str) -> Deferred[None] | None:
        """Return a Deferred that fires when the run's pending changes are on disk, or None if it has none."""
        for batch in (self._next, self._saving):
            if batch is not None and id in batch.rows:
                return batch.saved()
        return None

    def _begin(self) -> None:
        self._call = None
        self._saving, self._next = self._next, _Batch()
        self._began = self._reactor.seconds()
        self._watchdog = self._reactor.callLater(1, self._look, 1)
        work = deferToThreadPool(self._reactor, self._pool, self._table.save, self._saving.rows.values())
        work.addCallbacks(self._done, self._failed, callbackArgs=(self._saving,), errbackArgs=(self._saving,))

    def _look(self, seconds: int) -> None:
        """Check a save that has been running for `seconds`, and exit if it has reached `SAVE_TIMEOUT_SECONDS`.

        This is called once a second, so a pause of this process counts as only one second.
        """
        self._watchdog = None
        if seconds >= SAVE_TIMEOUT_SECONDS:
            self._give_up(f"a save has taken {seconds} s")
        else:
            self._watchdog = self._reactor.callLater(1, self._look, seconds + 1)

    def _done(self, result: None, batch: _Batch) -> None:
        took = self._reactor.seconds() - self._began
        if took > SLOW_SAVE_SECONDS:
            _log.warn("the disk of --data is slow: {runs} runs took {took:.1f} s", runs=len(batch.rows), took=took)
        if self.problem:
            _log.info("runs can be saved again")
        self.problem = ""
        self._end(0)
        for done in batch.waiting:
            done.callback(None)

    def _failed(self, failure: Failure, batch: _Batch) -> None:
        if failure.check(NotNow) is None:
            self._give_up(failure.getErrorMessage())
        elif not self.problem:
            _log.error("no new run is accepted until runs can be saved: {problem}", problem=failure.value)
        self.problem = str(failure.value)
        self._next = _Batch({**batch.rows, **self._next.rows}, batch.waiting + self._next.waiting)
        self._end(RETRY_PAUSE_SECONDS)

    def _end(self, pause: float) -> None:
        """Clean up after a save, and schedule the next one in `pause` seconds if there are unsaved changes.

        During shutdown, wake the waiting `stop` method instead of scheduling a save.
        """
        self._saving = None
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None
        if self._save_finished is not None:
            returned, self._save_finished = self._save_finished, None
            returned.callback(None)
        elif self._next.rows:
            self._call = self._reactor.callLater(pause, self._begin)

    def _give_up(self, problem: str) -> None:
        _log.critical("the disk of --data has failed, this node ends: {problem}", problem=problem)
        self._die(DISK_FAILED)


def open_folder(path: str, id: str, executions: Executions, reactor: Any) -> Keeping:
    """Open the data directory of scheduler `id`, load its runs into `executions`, and return what saves them.

    Raises UserError if the directory cannot be used.
    """
    keeping = Keeping(reactor, RunTable(DataFolder(path, "scheduler", id), executions.keep, executions.max_bytes))
    keeping.load(executions, reactor.seconds())
    return keeping
