"""A scheduler whose runs are on disk: what it has said stays true whenever it dies."""

import shutil
import sqlite3
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from dida.base.addresses import NodeAddress
from dida.protocols.wire.messages import Error, Ok, Write
from dida.scheduler.archive.run_table import NotNow, Row, RunTable
from dida.scheduler.server import keeping
from dida.scheduler.server.keeping import DISK_FAILED, Keeping
from dida.storage.disk.folder import DataFolder
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.server.execution import Operators
from dida.worker.server.node import WorkerNode
from tests.support.fakes import refused, the_reactor, until
from tests.support.schedulers import Silent, System

reactor = the_reactor()


class Disk(RunTable):
    """A table whose saves wait, or fail, when the test says so."""

    def __init__(self, path: Path) -> None:
        super().__init__(DataFolder(str(path), "scheduler", "sc1"), 100, 10**6)
        self.free = threading.Event()
        self.free.set()
        self.problem: Exception | None = None
        self.died: list[int] = []
        self.closed = False

    def save(self, rows: Iterable[Row]) -> None:
        self.free.wait(60)
        if self.problem is not None:
            raise self.problem
        super().save(rows)

    def close(self) -> None:
        super().close()
        self.closed = True


class Disks:
    """The folders of a test, one for each process of the scheduler."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.all: list[Disk] = []

    def keeping(self) -> Keeping:
        """For the next process: with what the last one has left, were it killed now."""
        path = self.path / f"data{len(self.all)}"
        if self.all:
            shutil.copytree(self.all[-1].path.parent, path)
        self.all.append(Disk(path))
        return Keeping(reactor, self.all[-1], self.all[-1].died.append)


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[Disks]:
    disks = Disks(tmp_path)
    yield disks
    for disk in disks.all:
        disk.free.set()
        disk.problem = None
    pytest_twisted.blockon(ensureDeferred(until(lambda: all(disk.closed for disk in disks.all))))


async def start_again(system: System, disks: Disks, **options: Any) -> Any:
    """Another process, with the folder as it is when the first one is killed."""
    kept = disks.keeping()
    scheduler = await system.start_again(keeping=kept, **options)
    kept.load(scheduler.executions, reactor.seconds())
    return scheduler


@pytest_twisted.ensureDeferred
async def test_outcomes_survive(disks: Disks, system: System) -> None:
    """Those of runs that are done, have failed or were cancelled are the same afterwards, and a known id starts
    nothing."""
    system.start(keeping=disks.keeping())
    lines = [
        'run 13 AddOperator AddOperator {"id": "a", "application": "x"}',
        "run 13 LostOperator",
        "run 13 NapOperator",
    ]
    done, _, napping = [await system.ask(line) for line in lines]
    assert isinstance(done, Ok) and isinstance(napping, Ok)
    before = await system.ask(f"result {done.words[0]}")
    assert await system.ask(f"cancel {napping.words[0]}") == Ok()
    cancelled = await system.ask(f"result {napping.words[0]}")
    await start_again(system, disks)
    assert await system.ask(f"result {done.words[0]}") == before
    assert await system.ask(f"result {napping.words[0]}") == cancelled
    assert await system.ask(lines[0]) == done
    assert system.scheduler.executions.started == 0


async def lost(disks: Disks, system: System, line: str) -> tuple[str, int]:
    """A run whose worker and scheduler have died, and where w1 of the command line will be."""
    silent, w1 = Silent(), NodeAddress("w1", refused())
    system.start(0, (system.node("w9", silent), w1), keeping=disks.keeping(), start_deadline=0.5)
    run = await system.ask(line)
    assert isinstance(run, Ok)
    await until(lambda: silent.requests)
    await system.ports.pop("w9").close()
    return run.words[0], w1.address.port


@pytest_twisted.ensureDeferred
async def test_an_accepted_run_is_never_forgotten(disks: Disks, system: System) -> None:
    """Not even when its worker dies together with the scheduler: it is executed by another one."""
    run, port = await lost(disks, system, "run 13 AddOperator")
    system.worker("w1", port)
    await start_again(system, disks, start_deadline=0.5)
    result = await system.ask(f"result {run}")
    assert isinstance(result, Ok)
    assert result.words == ("done", "2")
    assert sum(isinstance(request, Write) for request in system.storage.requests()) == 1


@pytest_twisted.ensureDeferred
async def test_a_run_that_waits_to_be_started_again(disks: Disks, system: System, tmp_path: Path) -> None:
    """It is there like any other, while no worker with its operator is: listed, found by its id, its own or that of its
    client. A worker without the operator does not get it."""
    run, port = await lost(disks, system, 'run 13 AddOperator {"id": "a"}')
    await start_again(system, disks, start_deadline=0.5)
    (tmp_path / "empty").mkdir()
    here = refused()
    operators = Operators(reactor, OperatorFolder(str(tmp_path / "empty")), 4, 5.0)
    system.node("w5", WorkerNode(reactor, NodeAddress("w5", here), operators), here.port)
    assert await system.ask(f"worker w5 {here}") == Ok()
    await until(lambda: system.scheduler.workers.reachable)
    listed = await system.ask("runs")
    assert [(each["run"], each["state"]) for each in listed.object["runs"]] == [(run, "going on")]
    assert await system.ask('run 13 AddOperator {"id": "a"}') == Ok((run,))
    for line, code in (
        ('run 14 AddOperator {"id": "a"}', "id-in-use"),
        (f'result {run} {{"timeout": 0}}', "timed-out"),
    ):
        reply = await system.ask(line)
        assert isinstance(reply, Error)
        assert reply.code == code
    system.worker("w1", port)
    assert (await system.ask(f"result {run}")).words == ("done", "2")


@pytest_twisted.ensureDeferred
async def test_cancelling_one_that_waits(disks: Disks, system: System) -> None:
    """It is never started again."""
    run, _ = await lost(disks, system, "run 13 AddOperator")
    await start_again(system, disks, start_deadline=0.5)
    assert await system.ask(f"cancel {run}") == Ok()
    assert (await system.ask(f"result {run}")).words == ("failed", "cancelled, at AddOperator at position 0")


@pytest_twisted.ensureDeferred
async def test_nothing_is_said_before_it_is_on_disk(disks: Disks, system: System) -> None:
    """Neither that a run was accepted, nor how it has ended."""
    system.start(keeping=disks.keeping())
    (disk,) = disks.all
    disk.free.clear()
    said: list[Any] = []
    for line in ("run 13 AddOperator", 'run 13 AddOperator {"wait": 10}'):
        system.ask(line).addCallback(said.append)
    await until(lambda: system.scheduler.executions.done == 2)
    await system.ask("ping")
    assert not said
    disk.free.set()
    await until(lambda: len(said) == 2)
    assert {reply.words[0] for reply in said} == {"done", "r1-test"}


@pytest_twisted.ensureDeferred
async def test_an_end_that_is_not_on_disk(disks: Disks, system: System) -> None:
    """Nobody hears of it, in whatever way it is asked for."""
    system.start(keeping=disks.keeping())
    (disk,) = disks.all
    run = (await system.ask("run 13 NapOperator")).words[0]
    disk.free.clear()
    said: list[Any] = []
    for _ in range(2):
        system.ask(f"cancel {run}").addCallback(said.append)
    listed = await system.ask("runs")
    assert [each["state"] for each in listed.object["runs"]] == ["going on"]
    assert not said
    disk.free.set()
    await until(lambda: said == [Ok(), Ok(("ended",))])


@pytest_twisted.ensureDeferred
async def test_stopping_with_a_full_disk(disks: Disks, system: System, logged_errors: list[Any]) -> None:
    """The scheduler ends, and its log says how many runs are not on disk as they are."""
    scheduler = system.start(keeping=disks.keeping())
    (disk,) = disks.all
    run = (await system.ask("run 13 NapOperator")).words[0]
    disk.free.clear()
    disk.problem = NotNow("no room")
    system.ask(f"cancel {run}").addErrback(lambda closed: None)
    await until(lambda: scheduler.executions.failed)
    system.nodes.remove(scheduler)
    stopped = scheduler.stop()
    assert stopped is not None
    disk.free.set()
    await stopped
    assert disk.closed
    assert [event["runs"] for event in logged_errors if "runs" in event] == [1]
    logged_errors.clear()


@pytest_twisted.ensureDeferred
async def test_a_full_disk(disks: Disks, system: System, monkeypatch: Any, logged_errors: list[Any]) -> None:
    """New runs are refused, and those that were accepted end as soon as there is room."""
    monkeypatch.setattr(keeping, "RETRY_PAUSE_SECONDS", 0.01)
    system.start(keeping=disks.keeping())
    (disk,) = disks.all
    disk.problem = NotNow("no room")
    outcome = system.ask('run 13 AddOperator {"wait": 10}')
    await until(lambda: system.scheduler._notes)
    refused = await system.ask("run 13 AddOperator")
    assert isinstance(refused, Error)
    assert refused.words == ("no new run is accepted until runs can be saved: no room",)
    assert (await system.ask("status")).object["faults"] == ["runs"]
    assert faults_in_metrics(system) == {"runs": 1, "history": 0, "blobs": 0, "outbox": 0}
    disk.problem = None
    assert (await outcome).words[0] == "done"
    assert system.scheduler._notes == []
    assert "faults" not in (await system.ask("status")).object
    assert not any(faults_in_metrics(system).values())
    logged_errors.clear()


@pytest_twisted.ensureDeferred
async def test_a_question_about_a_run_does_not_wait_for_the_disk(disks: Disks, system: System) -> None:
    scheduler = system.start(0, (system.node("w9", Silent()),), keeping=disks.keeping())
    run = (await system.ask("run 13 AddOperator")).words[0]
    disks.all[0].free.clear()
    scheduler.machine.plain.save(scheduler.executions[run])
    assert (await system.ask(f"tree {run}")).object["total"] == 0
    assert scheduler._keeping.saved(run) is not None


@pytest_twisted.ensureDeferred
async def test_a_disk_that_fails(disks: Disks, system: System, logged_errors: list[Any]) -> None:
    """The process ends: what was written then can't be known."""
    system.start(keeping=disks.keeping())
    (disk,) = disks.all
    disk.problem = sqlite3.OperationalError("disk I/O error")
    system.ask("run 13 AddOperator").addErrback(lambda closed: None)
    await until(lambda: disk.died)
    assert disk.died == [DISK_FAILED]
    disk.problem = None  # here the process goes on
    await until(lambda: not system.scheduler._notes)
    logged_errors.clear()


def faults_in_metrics(system):
    (metric,) = (each for each in system.scheduler.metrics() if each.name == "scheduler_fault")
    return {labels["part"]: value for labels, value in metric.values}


def test_a_save_that_hangs_ends_the_process(logged_errors):
    clock, died = Clock(), []
    Keeping(clock, SimpleNamespace(save=None), died.append).drop("r1")  # without `start`, no thread takes the save
    clock.pump([0] + [1] * (keeping.SAVE_TIMEOUT_SECONDS - 1))
    assert not died
    clock.advance(1)
    assert died == [DISK_FAILED]
    logged_errors.clear()


@pytest_twisted.ensureDeferred
async def test_a_save_that_finds_the_disk_full_is_made_once_there_is_room(disks, monkeypatch, logged_errors):
    monkeypatch.setattr(keeping, "RETRY_PAUSE_SECONDS", 0.01)
    kept = disks.keeping()
    (disk,) = disks.all
    disk.problem = NotNow("no room")
    kept.start()
    kept.drop("r1")
    await until(lambda: kept.problem)
    disk.problem = None
    await kept.stop()
    logged_errors.clear()
    successor = disks.keeping()
    saved = [row.id for row in disks.all[-1].load()]
    await successor.stop()
    assert saved == ["r1"]
