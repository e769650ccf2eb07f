"""Plain lines at a storage node with a disk: what waits for a sync, and what does not."""

from __future__ import annotations

from typing import Any, cast

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.protocols.lines import LineServerFactory
from dida.protocols.replication.views import Member
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.outputs import Persist
from dida.storage.replication.state.recovery import Recovery
from dida.storage.server.disk_log import DiskLog
from dida.storage.server.node import StorageNode


class _Disk:
    """A disk log that syncs when the test wants it."""

    mark = 0
    on_synced: Any = None

    def __init__(self) -> None:
        self.clock = Clock()

    def start(self) -> None:
        pass

    def last_discarded_at(self) -> float:
        return float("-inf")

    def write(self, persist: Persist) -> None:
        self.mark = persist.mark

    def sync(self) -> None:
        self.on_synced(self.mark, True)
        self.clock.advance(0.1)


class _Connection:
    def __init__(self, factory: LineServerFactory) -> None:
        self.transport = StringTransport()
        self._server = factory.buildProtocol(None)
        self._server.makeConnection(self.transport)

    def send(self, *lines: str) -> list[str]:
        """Send lines; return the replies, without timestamps, that have come since the last call."""
        self._server.dataReceived("".join(f"{line}\n" for line in lines).encode())
        return self.replies()

    def replies(self) -> list[str]:
        replies = self.transport.value().decode().splitlines()
        self.transport.clear()
        return [reply.partition(" {")[0] for reply in replies]


@pytest.fixture
def disk() -> _Disk:
    return _Disk()


@pytest.fixture
def port(disk: _Disk) -> LineServerFactory:
    """A group of one node, which serves."""
    clock = disk.clock
    me = Member("1:life", 1, "s1", "http://localhost:1", "folder")
    recovered = Recovery(Config(), me, clock.seconds()).recovered
    node = StorageNode(clock, me, Config(), (), disk=(cast(DiskLog, disk), recovered))
    node.start()
    while not node.replica.context.serving:
        disk.sync()
    return LineServerFactory(node, clock)


def test_a_write_is_answered_when_it_is_synced(port: LineServerFactory, disk: _Disk) -> None:
    """So are the lines behind it on its connection, each in its turn; other connections read what is synced."""
    one, other = _Connection(port), _Connection(port)
    assert one.send("write key old") == []
    disk.sync()
    assert one.replies() == ["ok 1.1"]
    assert one.send("write key new", "ping", "read key") == []
    assert other.send("ping", "read nothing", "write another value") == ["ok", "error no-such-record nothing"]
    disk.sync()
    assert one.replies() == ["ok 2.1", "ok", "ok new 2.1"]
    assert other.replies() == ["ok 1.1"]


def test_a_client_that_is_gone_leaves_nothing_behind(port: LineServerFactory, disk: _Disk) -> None:
    """Its write counts, and the next client is served."""
    gone = _Connection(port)
    gone.send("write key value")
    gone._server.connectionLost()
    disk.sync()
    assert _Connection(port).send("read key") == ["ok value 1.1"]


@pytest.mark.parametrize("line", ["forget session", "watch-key key", "write key value", "updateif key a b"])
def test_a_disk_that_takes_too_long(port: LineServerFactory, disk: _Disk, line: str) -> None:
    """Whatever waits for it has a reply soon after its deadline, and so has the line behind it."""
    one = _Connection(port)
    one.send("write key a")
    disk.sync()
    one.replies()
    deadline = 30 if line.startswith("write") else 1
    one.send(line if deadline == 30 else f'{line} {{"deadline": 1}}', "ping")
    for _ in range(50 * (deadline + 2)):
        disk.clock.advance(0.02)
    *_, first, behind = one.replies()
    assert first.startswith("ok" if line.startswith("watch-key") else "error unknown-outcome")
    assert behind == "ok"


def test_who_watches_a_record_may_stop_sending(port: LineServerFactory, disk: _Disk) -> None:
    """As `nc` does when its input is over: it hears at its deadline that there was no change."""
    disk.sync()
    one = _Connection(port)
    assert one.send('watch-key key {"deadline": 2}') == []
    one._server.readConnectionLost()
    for _ in range(95):
        disk.clock.advance(0.02)
    assert one.replies() == []
    for _ in range(5):
        disk.clock.advance(0.02)
    assert one.replies() == ["ok"]
