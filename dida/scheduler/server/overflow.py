"""Moves the large values of successful runs to the blob store, in a thread, when the room for outcomes is full."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import inf
from threading import Thread
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from dida.blobs.references import contents_of, pack
from dida.errors import DidaError, plain
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.ledger.ended.large_outcomes import LARGE, values_of
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.store.effects import Acknowledge
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.server.blobs import SKEW, Sweeper

if TYPE_CHECKING:
    from dida.blobs.store import FileStore

DEFAULT_SIZE = 2048
"""The default for what the moved values may take, in MiB."""
BATCH_BYTES, BATCH_RUNS = 8 * 2**20, 200
RETRY_AFTER = 30.0
ERASE_INTERVAL = 5.0
"""The least seconds between two deletions, since each one lists the whole store."""

_log = Logger("dida.scheduler.blobs")


class Overflow:
    """`limit` is the most bytes that the moved values take."""

    def __init__(self, reactor: Any, machine: SchedulerMachine, sweeper: Sweeper, limit: int) -> None:
        self.problem = ""
        """Why the last values could not be moved."""
        self._reactor = reactor
        self._machine = machine
        self._sweeper = sweeper
        self._limit = limit
        self._is_writing = False
        self._retry_at = self._erase_at = -inf
        machine.election.environment.overflow = self._room

    def _room(self) -> int:
        return self._limit if self._machine.runs.catalog.blobs and not self.problem else 0

    def tick(self, now: float) -> None:
        """Begin to move values if that is due, and delete those of the runs that are gone."""
        if now >= self._retry_at:
            self.problem = ""
        if (ledger := self._machine.election.state.ledger) is None:
            return
        if self._room() and not self._is_writing and (jobs := _due(ledger)):
            values = {value for job in jobs for value in values_of(job) if len(value) > LARGE}
            with suppress(RuntimeError):  # there are no threads left
                location = self._machine.runs.catalog.blobs
                Thread(target=self._write, args=(location, values, ledger, jobs), daemon=True).start()
                self._is_writing = True

        large = ledger.jobs.retention.large
        if large.unwanted and now >= self._erase_at:
            unwanted, large.unwanted, self._erase_at = large.unwanted, {}, now + ERASE_INTERVAL
            Deferred.fromCoroutine(self._sweeper.erase(unwanted))

    def _write(self, location: str, values: Iterable[str], ledger: Ledger, jobs: list[Job]) -> None:
        from dida.blobs.store import store_at

        references: dict[str, str] = {}
        shared: set[str] = set()
        problem = "it has met a bug"
        try:
            references, shared = write_values(store_at(location), values, ledger.jobs.retention.large.written)
            problem = ""
        except (DidaError, OSError) as caught:
            problem = plain(caught) if isinstance(caught, DidaError) else str(caught)
        finally:
            self._reactor.callFromThread(self._on_written, ledger, jobs, references, shared, problem)

    def _on_written(
        self, ledger: Ledger, jobs: list[Job], references: dict[str, str], shared: set[str], problem: str
    ) -> None:
        self._is_writing = False
        if problem:
            self.problem = f"large results cannot move to the blob store, and are dropped instead: {problem}"
            self._retry_at = self._reactor.seconds() + RETRY_AFTER
            _log.warn("{problem}", problem=self.problem)
        elif self._machine.election.state.ledger is ledger:
            for job in jobs:
                ledger.jobs.retention.on_moved(job, references, shared)
            ledger.table.effects.append(Acknowledge())  # so that the batch is written now
            self._machine.election.wake()
            self.tick(self._reactor.seconds())


def write_values(
    store: FileStore, values: Iterable[str], written: Mapping[str, float]
) -> tuple[dict[str, str], set[str]]:
    """Store values, and return their references, and the blobs that others than the `written` moves have stored."""
    from dida.blobs.store import LEASE

    references, shared = {}, set()
    for value in values:
        contents = contents_of(packed := pack(value, "a result", limit=0))
        for digest in (reference.digest for reference in contents):
            if store.files.touched(digest + LEASE) > written.get(digest, 0.0) + SKEW:
                shared.add(digest)
        store.save(contents)
        references[value] = str.__str__(packed)
    return references, shared


def _due(ledger: Ledger) -> list[Job]:
    """Return the oldest runs with large values, if the room is full. Their ends are committed, and so archived."""
    retention = ledger.jobs.retention
    jobs: list[Job] = []
    size = 0
    for job, more in retention.large.inline.items() if retention.excess > 0 else ():
        if size >= BATCH_BYTES or len(jobs) >= BATCH_RUNS or job in ledger.jobs.unsaved:
            break
        jobs.append(job)
        size += more
    return jobs
