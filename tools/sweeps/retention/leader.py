"""A leader's real ledger, mover and blob store in virtual time. The disk, the threads and the sweeper are stand-ins.

It must also work with the code of every release whose counts are stored.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

from twisted.internet.task import Clock

from dida.blobs import store
from dida.blobs.files import Directory
from dida.blobs.references import value_reference
from dida.errors import StorageFull
from dida.protocols.wire.flows import Event
from dida.protocols.wire.runs import Cancel
from dida.scheduler.ledger.ended import retention
from dida.scheduler.ledger.store import packs
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.server import overflow
from tools.harness.ledgers import StoredLedger

SCALE = 64
"""Limits, disks and rates are divided by this. The sizes of values are not."""
SCALED_MIB = 2**20 // SCALE
ROOM = retention.MAX_BYTES // SCALE
TICK = 0.25
PACK_ROWS = 4


class Disk(Directory):
    """Keeps only the sizes of its files."""

    touch = modified = open = lambda self, name: None

    def __init__(self, size: int) -> None:
        super().__init__("disk", "")
        self.size = size
        self.used = 0
        self.files: dict[str, int] = {}
        self.has_filled = False

    def room(self) -> int:
        return max(0, self.size - self.used)

    def is_nearly_full(self) -> bool:
        return False

    def write(self, name: str, data: bytes) -> None:
        if name in self.files:
            return
        if len(data) > self.room():
            self.has_filled = True
            raise StorageFull("the disk is full")
        self.files[name] = len(data)
        self.used += len(data)

    async def erase(self, names: Iterable[str]) -> None:
        self.used -= sum(self.files.pop(name, 0) for name in names)


class Leader:
    """Without a disk, which is one of size 0, it has no blob store."""

    def __init__(self, disk: Disk) -> None:
        self.peak_row_bytes = 0
        self._disk = disk
        self._numbers = count()
        self._ledger = StoredLedger(keep=100_000 // SCALE, loose_rows=1000 // SCALE, pack_rows=PACK_ROWS)
        self._ledger.environment.catalog.blobs = disk.where if disk.size else ""
        self.restart()

    def restart(self) -> None:
        """Replace the leader with a new process."""
        ledger = self._ledger
        ledger.fail_over()
        self._clock = Clock()
        self._clock.callFromThread = partial(self._clock.callLater, TICK / 8)  # the time that a thread takes
        election = SimpleNamespace(environment=ledger.environment, state=ledger, wake=self._commit)
        machine = SimpleNamespace(election=election, executions=ledger.environment)
        self._mover = overflow.Overflow(self._clock, machine, self._disk, overflow.DEFAULT_OVERFLOW_MIB * SCALED_MIB)
        self._commit()

    def _commit(self, seconds: float = 0.0) -> None:
        self._ledger.advance(seconds)
        jobs = self._ledger.jobs
        jobs.unsaved.clear()
        self.peak_row_bytes = max(self.peak_row_bytes, ROOM + jobs.retention.excess)

    def wait(self, seconds: float, step: float = TICK) -> None:
        """Let the whole steps pass that fit into that time."""
        for _ in range(int(seconds / step)):
            self._commit(step)
            self._mover.tick(self._clock.seconds())
            self._clock.pump([step / 8] * 8 if self._clock.calls else [step])

    def fail(self, input: str) -> str:
        """Return the id of a new cancelled run, which is kept as a failure is."""
        job = self._add(input)
        self._ledger.answer(Cancel(job.id))
        return job.id

    def succeed(self, new_result: Callable[[], str], calls: int) -> str:
        """Return the id of a new successful run that has made so many calls."""
        ledger, job = self._ledger, self._add("in")
        for number in range(calls):
            call, result = Job(f"{job.id}.{number}", "in", ("a",)), new_result()
            ledger.jobs.add_child(job, call)
            ledger.finish(call.id, result)
            ledger.jobs.flows.history(job).append(Event("result", ledger.wall, number, result))
        ledger.finish(job.id, new_result())
        return job.id

    def _add(self, input: str) -> Job:
        job = Job(f"{next(self._numbers):016x}", input, ("a",))
        self._ledger.jobs.add(job)
        return job

    def is_readable(self, run: str) -> bool:
        """Return True if a run is kept, and so is the blob that its result has moved to."""
        job = self._ledger.jobs.get(run)
        if job is None:
            return False
        moved = job.steps and value_reference(job.steps[0].output)
        return not moved or moved.digest in self._disk.files


@contextmanager
def scaled_leader(disk: Disk) -> Iterator[Leader]:
    """Scale the limits down while the leader is in use."""
    with (
        patch.object(retention, "MAX_BYTES", ROOM),
        patch.object(packs, "PACK_OVERHEAD_BYTES", 5 * PACK_ROWS),
        patch.object(overflow, "BATCH_BYTES", overflow.BATCH_BYTES // SCALE),
        patch.object(overflow, "BATCH_RUNS", overflow.BATCH_RUNS // SCALE),
        patch.object(overflow, "Thread", lambda target, args, daemon: SimpleNamespace(start=partial(target, *args))),
        patch.dict(store.substitutes, {disk.where: store.FileStore(disk)}),
    ):
        try:
            yield Leader(disk)
        finally:
            store.store_at.cache_clear()
