"""Wrong clocks in virtual time: `python -m tools.sweeps.clock_jumps FIRST-LAST`.

Each seed lets the clocks of up to three schedulers jump, between restarts, failovers and stops of up to a year. The
election, the ledger, the archive and the blob sweep are the real code. Every wrong clock is corrected within a day, so
nothing may be missing inside its lifetime by true time. In the end the system runs for part of each day, and everything
must expire.

A clock that is behind is so by more than all stops together. A smaller error cannot be told from a shorter stop.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from twisted.internet.defer import Deferred, maybeDeferred

from dida.base.versions import Version
from dida.blobs import store
from dida.blobs.files import Directory
from dida.errors import NO_SUCH_RECORD, DidaError
from dida.protocols.wire.history import Entry
from dida.protocols.wire.messages import LedgerCommit, LedgerRead, No, Ok, Request
from dida.protocols.wire.records import Step
from dida.protocols.wire.results import PutResult
from dida.protocols.wire.runs import Run
from dida.scheduler.archive.history import Archive
from dida.scheduler.ledger.ended.retention import KEY_AGE, MAX_AGE
from dida.scheduler.ledger.leading.leadership import Leadership, Sleep
from dida.scheduler.ledger.life.tasks import REVOCATION_SECONDS
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.table import LEADER
from dida.scheduler.ledger.workflows.signal_receipts import request_receipt
from dida.scheduler.server import archiving, blobs

HOUR = 3600.0
DAY = 24 * HOUR
ARCHIVE_AGE = 30 * DAY
SLACK = 150.0
"""The seconds by which data may expire early, since an error of up to a minute is believed at once."""
EVENTS = 60


class Item(NamedTuple):
    """Something that is stored for a promised time."""

    name: str
    until: float
    is_there: Callable[[], bool | None]
    """Returns None while nobody can tell."""
    must_expire: bool


class Storage:
    """The ledger's records."""

    def __init__(self) -> None:
        self._records: dict[str, str] = {}
        self._commits = 0

    def answer(self, request: Any) -> Ok | No | DidaError:
        version = Version(self._commits, 1) if self._commits else None
        if isinstance(request, LedgerRead):
            return Ok((self._records[LEADER], str(version))) if version else DidaError(NO_SUCH_RECORD)
        if not isinstance(request, LedgerCommit):
            return Ok((), {"records": {key: [["1.1", text]] for key, text in sorted(self._records.items())}})
        if request.checks != {LEADER: version}:
            return No()
        self._records = {key: text for key, text in (self._records | request.writes).items() if text is not None}
        self._commits += 1
        return Ok((), {"versions": {LEADER: Version(self._commits, 1)}})


class BlobFiles(Directory):
    """Empty files, which get their times from the machine that writes them."""

    def __init__(self) -> None:
        super().__init__("blobs", "")
        self.times: dict[str, float] = {}
        self.wall: Callable[[], float] = float

    def listing(self) -> dict[str, float]:
        return dict(self.times)

    def touch(self, name: str) -> None:
        self.times[name] = self.wall()

    def modified(self, name: str) -> float | None:
        return self.times.get(name)

    def delete(self, name: str) -> None:
        self.times.pop(name, None)


class Machine:
    """A machine with a wall clock and an archive, on which a scheduler may run."""

    def __init__(self, world: World, name: str, folder: Path) -> None:
        self.name = name
        self.error = 0.0
        self.corrected_at = 0.0
        self.has_run_on_time = False
        """True if a scheduler has seen the right time here since the last jump."""
        self.process: Scheduler | None = None
        folder.mkdir()
        self.archive = Archive(folder, ARCHIVE_AGE, 2**30)
        self._world = world

    def wall(self) -> float:
        return self._world.time + self.error


class Scheduler:
    """One life of a scheduler's election, archiver and blob sweeper."""

    def __init__(self, world: World, machine: Machine) -> None:
        began = world.time - world.random.uniform(0, 1e6)
        reactor = SimpleNamespace(seconds=lambda: world.time - began, callFromThread=lambda call, *given: call(*given))
        self.environment = LedgerEnvironment(reactor.seconds, machine.wall, lambda: 10, keep=world.keep)
        self.leadership = Leadership(f"{machine.name}:1", str(world.time), self.environment)
        self.wakes = world.time
        self._world = world
        self._machine = machine
        self._work = self.leadership.run()
        self._reply: Any = None

        ended: Any = SimpleNamespace(wall=machine.wall, clock=self.environment.clock, packs=lambda newest: [])
        self._archiver = archiving.Archiver(reactor, machine.archive, ended, list)
        catalog = SimpleNamespace(blobs="blobs")
        whole: Any = SimpleNamespace(executions=SimpleNamespace(catalog=catalog), election=self)
        self._sweeper = blobs.Sweeper(reactor, whole, blobs.GRACE, machine.wall)

    def step(self) -> None:
        reply, self._reply = self._reply, None
        match self._work.throw(reply) if isinstance(reply, DidaError) else self._work.send(reply):
            case Request() as request:
                self._reply = self._world.storage.answer(request)
            case Sleep(seconds):
                self.wakes = self._world.time + seconds

    def clean_up(self) -> None:
        """Trim the archive, and sweep the blobs."""
        failures: list[Any] = []
        Deferred.fromCoroutine(self._archiver._write(trim=True)).addErrback(failures.append)
        for failure in failures:
            failure.raiseException()
        self._world.files.wall = self._machine.wall
        self._sweeper.tick(self.environment.now())


class World:
    """The machines of one seed, and the true time."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.random = Random(seed)
        self.time = 1_800_000_000.0
        self.keep = self.random.choice([0, 1000])
        self.storage = Storage()
        self.files = BlobFiles()
        self._machines = [Machine(self, name, folder / name) for name in "abc"[: self.random.randint(1, 3)]]
        self._items: list[Item] = []
        self._stopped_for = 0.0

    def play(self) -> None:
        """Raise AssertionError if something expires early, or never."""
        self._start(self._machines)
        events = [self._add_items, self._wait, self._jump, self._restart, self._stop_all]
        for event in self.random.choices(events, [4, 5, 3, 2, 1], k=EVENTS):
            event()
            self._check()

        for _ in range(50):
            self._stop(self._machines)
            self._pass(4 * HOUR)
            self._start(self._machines)
            for _ in range(2):  # the first sweep of blobs deletes none
                self._pass(10 * HOUR)
            self._check()
        for item in self._items:
            assert not (item.must_expire and item.is_there()), f"{item.name} never expires"

    def close(self) -> None:
        self._stop(self._machines)

    def _check(self) -> None:
        for item in self._items:
            early = item.until - self.time
            assert early < SLACK or item.is_there() is not False, f"{item.name} is missing {early / HOUR:,.1f} h early"

    def _running(self) -> list[Scheduler]:
        return [each.process for each in self._machines if each.process]

    def _leader(self) -> Machine:
        return next(each for each in self._machines if each.process and each.process.leadership.is_sole_leader)

    def _ledger(self) -> Any:
        process = self._leader().process
        assert process is not None
        return process.leadership.ledger

    def _settle(self) -> None:
        """Let the schedulers work until one leads, and has committed what is due."""
        running = sorted(self._running(), key=lambda each: each.leadership.ledger is None)
        for each in running:
            each.wakes = self.time
        ends = self.time + 1.5
        while running and (self.time < ends or not any(each.leadership.is_sole_leader for each in running)):
            due = min(running, key=lambda each: each.wakes)
            self.time = max(self.time, due.wakes)
            due.step()
        for each in running:
            each.clean_up()
        for machine in self._machines:
            machine.has_run_on_time |= machine.process is not None and not machine.error

    def _pass(self, seconds: float) -> None:
        ends = self.time + seconds
        while self.time < ends:
            self.time = max(self.time, min([ends, *(each.corrected_at for each in self._machines if each.error)]))
            self._settle()
            corrected = [each for each in self._machines if each.error and each.corrected_at <= self.time]
            for machine in corrected:
                machine.error = 0.0
            if corrected:
                self._settle()

    def _start(self, machines: list[Machine]) -> None:
        for machine in machines:
            machine.process = Scheduler(self, machine)
            if self.random.random() < 0.5:  # the archive may be opened before or after the leader row is read
                machine.process.clean_up()
        self._settle()

    def _stop(self, machines: list[Machine]) -> None:
        for machine in machines:
            machine.process = None
            machine.archive.close()

    def _wait(self) -> None:
        self._pass(self.random.choice([5.0, HOUR, 10 * HOUR, 20 * HOUR, 2 * DAY]))

    def _restart(self) -> None:
        machine = self.random.choice([self._leader(), *self._machines])
        self._stop([machine])
        if self.random.random() < 0.7:
            self._settle()  # a standby takes over
        self._start([machine])

    def _stop_all(self) -> None:
        self._stop(self._machines)
        seconds = self.random.choice([30.0, 3 * HOUR, 3 * DAY, 365 * DAY])
        self._stopped_for += seconds
        self._pass(seconds)
        if self.random.random() < 0.5:
            self._set_clocks()
        self._start(self._machines)

    def _jump(self) -> None:
        self._set_clocks()
        self._settle()

    def _set_clocks(self) -> None:
        size = self.random.choice([300.0, 1.5 * HOUR, 2 * DAY, 60 * DAY, 3650 * DAY])
        error = self.random.choice([size, -size - self._stopped_for - DAY])
        corrected_at = self.time + self.random.choice([5.0, HOUR, 23 * HOUR])
        for machine in self.random.choice([self._machines, [self.random.choice(self._machines)]]):
            if machine.has_run_on_time:
                machine.error, machine.corrected_at, machine.has_run_on_time = error, corrected_at, False

    def _add_items(self) -> None:
        machine, ledger, name = self._leader(), self._ledger(), f"item-{len(self._items)}"
        run = ledger.answer(Run("in", ("a",), durable=True, id=name, retry=True)).words[0]
        self._settle()
        ledger.jobs.on_step(ledger.jobs.all[run], Step("a", "w1", "out", 1.0), False, True)
        ended = round(ledger.jobs.all[run].ended * 1000)
        ledger.answer(PutResult(name, "value", ttl=2 * DAY))
        ledger.jobs.receipts.add(receipt := request_receipt(run, name), "read")
        ledger.jobs.tasks._remember(name, False)
        self.files.times[blob := f"{len(self._items):064x}"] = machine.wall()

        def add(kind: str, lifetime: float, is_there: Callable[[], bool | None]) -> None:
            is_on_time = not any(each.error for each in self._machines)
            self._items.append(Item(f"the {kind} of {name}", self.time + lifetime, is_there, is_on_time))

        add("run", MAX_AGE if self.keep else 0.0, lambda: self._ledger().jobs.get(run) is not None)
        add("key", KEY_AGE, lambda: self._ledger().jobs.retention.run_of(name) == run)
        add("result", 2 * DAY, lambda: self._ledger().results.get(name) is not None)
        add("receipt", KEY_AGE, lambda: self._ledger().jobs.receipts.find(receipt) is not None)
        add("revocation", REVOCATION_SECONDS, lambda: name in self._ledger().jobs.tasks.revocations(0)["ids"])
        add("blob", blobs.GRACE, lambda: blob in self.files.times)
        for each in self._machines:
            each.archive.put([Entry(run, ended, 0, 0, ended, summary="{}", detail="{}")], "", 0, {})
            add(f"entry on {each.name}", ARCHIVE_AGE, lambda archive=each.archive: archive.get(run, False) is not None)
        self._settle()


class _InlineThread(NamedTuple):
    target: Callable[..., None]
    args: tuple[Any, ...]
    daemon: bool

    def start(self) -> None:
        self.target(*self.args)


@contextmanager
def _without_threads(files: BlobFiles) -> Iterator[None]:
    """Run the archive's and the sweep's work in this thread, for a system without any runs in memory."""

    async def catch_up(archiver: archiving.Archiver) -> None:
        archiver._behind, archiver._name = False, archiver.archive.name

    stand_ins = [
        patch.object(archiving, "deferToThreadPool", lambda reactor, pool, *call: maybeDeferred(*call)),
        patch.object(archiving.Archiver, "_catch_up", catch_up),
        patch.object(store, "store_at", lambda location: SimpleNamespace(files=files)),
        patch.multiple(blobs, Thread=_InlineThread, may_delete=lambda machine: True),
        patch.multiple(blobs, named_blobs=lambda machine: set(), result_blobs=lambda machine: set()),
    ]
    with ExitStack() as stack:
        for each in stand_ins:
            stack.enter_context(each)
        yield


def play(seed: int) -> str:
    """Return what is wrong under a seed, or an empty string."""
    with TemporaryDirectory() as folder:
        world = World(seed, Path(folder))
        try:
            with _without_threads(world.files):
                world.play()
        except AssertionError as problem:
            return str(problem)
        finally:
            world.close()
    return ""


def main(seeds: str) -> int:
    first, _, last = seeds.partition("-")
    problems = {seed: play(seed) for seed in range(int(first), int(last or first) + 1)}
    lines = [f"seed {seed}: {problem}" for seed, problem in problems.items() if problem]
    sys.stdout.write("\n".join([*lines, f"{len(problems)} seeds, {len(lines)} failed\n"]))
    return bool(lines)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
