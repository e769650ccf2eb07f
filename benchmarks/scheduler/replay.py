"""Counts the Python calls that a task costs a real leader and a real storage node.

    python -m benchmarks.scheduler.replay

The nodes run in virtual time, without sockets or threads, between the stand-ins of `benchmarks.scheduler.stand_ins`. So
the counts do not depend on the machine or its load. They include only DIDA's own frames, and differ between Pythons.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from cProfile import Profile
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import CodeType, SimpleNamespace
from typing import Any, NamedTuple, cast
from unittest.mock import patch

from twisted.internet.defer import execute
from twisted.internet.testing import MemoryReactorClock

import dida
from benchmarks.scheduler import stand_ins
from dida.base.addresses import Address, NodeAddress, StorageAddress
from dida.base.placement import Groups
from dida.protocols.line_client import LineClient, ReconnectingClient
from dida.protocols.line_server import LineServerFactory
from dida.protocols.replication.views import Member
from dida.scheduler.archive.history import Archive
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.server import archiving
from dida.scheduler.server.node import SchedulerNode
from dida.storage.replication.base.config import Config
from dida.storage.server import disk_log
from dida.storage.server.node import StorageNode

HOST = "127.0.0.1"
LEADER, STORAGE = Address(HOST, 99), Address(HOST, 100)
WORKERS, PROCESSES = 8, 25
TASKS = 200
"""Whole packs, so that each measurement has the same share of their cost."""
SATURATED, ONE_AT_A_TIME = stand_ins.BACKLOG, 1
START_TIME = 1_800_000_000.0
"""The time of day at which every replay begins, in seconds since 1970."""


class Cost(NamedTuple):
    """The calls and the commits for one task."""

    leader: float
    storage: float
    commits: float


class _Process:
    """A node's clock, the inputs that wait for its next iteration, and the profile of its iterations."""

    def __init__(self) -> None:
        self.reactor = MemoryReactorClock()
        self.inputs: list[Callable[[], object]] = []
        self.profile = Profile(builtins=False)

    def iterate(self, seconds: float) -> None:
        inputs, self.inputs = self.inputs, []
        with self.profile:
            for take in inputs:
                take()
            self.reactor.advance(seconds)

    def own_calls(self) -> int:
        own = f"{Path(dida.__file__).parent}/"
        return sum(
            entry.callcount
            for entry in self.profile.getstats()
            if isinstance(entry.code, CodeType) and entry.code.co_filename.startswith(own)
        )


class _Wire:
    """The transport of a node's connection. `on_line` gets what the node writes."""

    def __init__(self, process: _Process, protocol: Any, on_line: Callable[[bytes], object]) -> None:
        self._process = process
        self._protocol = protocol
        self._on_line = on_line
        protocol.makeConnection(self)

    def send(self, line: bytes) -> None:
        self._process.inputs.append(partial(self._protocol.dataReceived, line.rstrip() + b"\r\n"))

    def writeSomeData(self, data: bytes) -> int:
        for line in data.splitlines():
            self._on_line(line)
        return len(data)

    def getHost(self) -> Address:
        return LEADER


class _Worker(stand_ins.Worker):
    """A stand-in that reports when it is told to, since there is no event loop."""

    def attach(self, connect: Callable[[Callable[[bytes], None]], _Wire]) -> None:
        self._scheduler = cast(Any, SimpleNamespace(write=connect(self._on_reply).send))

    def _flush_soon(self) -> None:
        pass


class Replay:
    """A leader with an archive, and a storage node with a log that is synced within one iteration."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.leader, self.storage = _Process(), _Process()
        self._sent = self._ended = self._commits = 0
        self._workers = [_Worker(cast(Any, self), f"simulated{n}", PROCESSES) for n in range(1, WORKERS + 1)]
        self._idle_senders: list[_Wire] = []
        self._replace_io(stack)
        self._storage_port = self._start_storage(folder, stack)
        self._leader_port = self._start_leader(folder, stack)

        for worker in self._workers:
            worker.attach(self._connect_to_leader)
        for _ in range(stand_ins.SENDERS):
            self._add_sender()
        self._idle_senders.pop().send(f"queue set {stand_ins.QUEUE}".encode())
        for _ in range(100):
            self._iterate(0.05)

    def _replace_io(self, stack: ExitStack) -> None:
        def ask_when_up(link: Any, *arguments: object) -> object:
            self._connect(link)
            return link.client.ask(*arguments)

        def write_log(writer: Any, batch: bytes) -> None:
            self.storage.inputs.append(partial(writer.dataReceived, b"done\n"))

        for each in (
            patch.multiple(ReconnectingClient, start=lambda link: self._connect(link), _ask_when_up=ask_when_up),
            patch.multiple(f"{disk_log.__name__}._Writer", start=lambda *arguments: None, write=write_log),
            patch.multiple(archiving, deferToThreadPool=lambda reactor, pool, *call: execute(*call)),
            patch("twisted.python.threadpool.ThreadPool.start"),
            patch("time.time", lambda: START_TIME + self.leader.reactor.seconds()),
        ):
            stack.enter_context(each)

    def _start_storage(self, folder: Path, stack: ExitStack) -> LineServerFactory:
        reactor, config = self.storage.reactor, Config(majority=True, max_memory=2**30)
        me = Member("1:life", 1, "s1", str(STORAGE), folder="s1")
        disk = disk_log.open_log(reactor, str(folder / "s1"), me, config, Groups({1}, None), 0.0, 10.0)
        stack.callback(disk[0]._folder.close)
        node = StorageNode(reactor, me, config, [], disk=disk)
        node.start()
        return LineServerFactory(node, reactor)

    def _start_leader(self, folder: Path, stack: ExitStack) -> LineServerFactory:
        node = SchedulerNode(
            self.leader.reactor,
            NodeAddress("sc1", LEADER),
            Executions(LeastActive(), "life"),
            [NodeAddress(f"simulated{n}", Address(HOST, n)) for n in range(1, WORKERS + 1)],
            [StorageAddress(1, "s1", STORAGE)],
            archive=stack.enter_context(closing(Archive(folder, 1e9, 2**40))),
        )
        node.election.environment.loose_rows = 100  # so that packing begins soon
        node.start()
        return LineServerFactory(node, self.leader.reactor)

    def _connect(self, link: ReconnectingClient) -> None:
        """Give a node's link its other end."""

        def to_storage(line: bytes) -> None:
            self._commits += b" ledger-commit " in line[:30]
            far_end.send(line)

        def to_worker(line: bytes) -> None:
            near_end.send(self._workers[link.port - 1].answer(line))

        if link.client is not None:
            return
        near_end: _Wire
        if link.port == STORAGE.port:
            far_end = _Wire(self.storage, self._storage_port.buildProtocol(None), lambda line: near_end.send(line))
            near_end = _Wire(self.leader, LineClient(self.leader.reactor, link), to_storage)
        elif link.port == LEADER.port:  # the storage node asks for the leader's release
            far_end = _Wire(self.leader, self._leader_port.buildProtocol(None), lambda line: near_end.send(line))
            near_end = _Wire(self.storage, LineClient(self.storage.reactor, link), far_end.send)
        else:
            near_end = _Wire(self.leader, LineClient(self.leader.reactor, link, max_sent=2**20), self._later(to_worker))

    def _later(self, on_line: Callable[[bytes], None]) -> Callable[[bytes], None]:
        return lambda line: self.storage.inputs.append(partial(on_line, line))

    def _connect_to_leader(self, on_line: Callable[[bytes], None]) -> _Wire:
        return _Wire(self.leader, self._leader_port.buildProtocol(None), self._later(on_line))

    def _add_sender(self) -> None:
        def on_reply(line: bytes) -> None:
            assert line.startswith(b"ok"), line
            self._idle_senders.append(sender)

        sender = self._connect_to_leader(on_reply)
        self._idle_senders.append(sender)

    def on_ended(self) -> None:
        """Count a task whose outcome the leader has taken."""
        self._ended += 1

    def fail(self, reply: bytes) -> None:
        """End the measurement because the leader has refused a report."""
        raise AssertionError(reply)

    def _iterate(self, seconds: float) -> None:
        self.leader.iterate(seconds)
        self.storage.iterate(seconds)
        self.storage.iterate(0.0)
        for worker in self._workers:
            worker.flush()

    def measure(self, backlog: int) -> Cost:
        """Run tasks, of which so many are open at a time, until they are committed and archived."""
        self.leader.profile.clear()
        self.storage.profile.clear()
        self._commits, goal, deadline = 0, self._sent + TASKS, self.leader.reactor.seconds() + 60
        while self._ended < goal:
            assert self.leader.reactor.seconds() < deadline, "the tasks do not end"
            while self._idle_senders and self._sent < min(goal, self._ended + backlog):
                self._sent += 1
                line = stand_ins.submission(f"0123456789abcdef:{self._sent}", stand_ins.TASK, 0)
                self._idle_senders.pop().send(line.encode())
            self._iterate(0.001)
        for _ in range(5):
            self._iterate(0.1)
        return Cost(self.leader.own_calls() / TASKS, self.storage.own_calls() / TASKS, self._commits / TASKS)


@contextmanager
def replaying() -> Iterator[Replay]:
    """Yield a system that has run enough tasks to pack them."""
    with TemporaryDirectory() as folder, ExitStack() as stack:
        replay = Replay(Path(folder), stack)
        replay.measure(SATURATED)
        yield replay


def main(profiles: str = "") -> None:
    """Print the costs. With a directory, also save the profiles there, for `pstats`."""
    with replaying() as replay:
        costs = {}
        for name, backlog in (("saturated", SATURATED), ("single", ONE_AT_A_TIME)):
            cost = costs[name] = replay.measure(backlog)
            print(f"{name:10} leader {cost.leader:6.1f}   storage {cost.storage:6.1f}   commits {cost.commits:.2f}")
            if profiles:
                replay.leader.profile.dump_stats(f"{profiles}/leader-{name}.prof")
                replay.storage.profile.dump_stats(f"{profiles}/storage-{name}.prof")
    extra = Cost(*(single - saturated for saturated, single in zip(*costs.values(), strict=True)))
    print(f"{'a commit':10} leader {extra.leader / extra.commits:6.1f}   storage {extra.storage / extra.commits:6.1f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
