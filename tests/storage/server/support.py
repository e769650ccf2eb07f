"""What the tests of the storage node share."""

import errno
import subprocess
from unittest.mock import Mock

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.protocols.line_server import LineServerFactory
from dida.protocols.replication.views import Member
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Write
from dida.storage.disk.checkpoint import Checkpoint
from dida.storage.disk.folder import DataFolder
from dida.storage.disk.writer import HEADER
from dida.storage.replication.base.config import Config
from dida.storage.server.disk_log import DiskLog
from dida.storage.server.node import StorageNode
from tests.support.lone_replica import view_of

ME = Member("1:life", 1, "s1", "node:1", "folder")
DISK_TIMEOUT = 10


class Machine(Clock):
    """The reactor of a node, and the other end of its connection to the writer."""

    def __init__(self, path, delay=0.0):
        super().__init__()
        self.exits = []
        self.folder = DataFolder(str(path), "storage", ME.id)
        self.log = DiskLog(self, self.folder, delay, DISK_TIMEOUT, self.exits.append)
        self.recovered = self.log.recover(Config(), ME, 0.0)

    def adoptStreamConnection(self, descriptor, family, factory):
        self.writer = factory.buildProtocol(None)
        self.writer.makeConnection(StringTransport())

    def confirm(self):
        """Confirm the batch that is under way, if any. Return True if it asked for a sync."""
        batch = self.writer.transport.value()
        self.writer.transport.clear()
        if batch:
            self.writer.dataReceived(b"done\n")
        return bool(batch) and HEADER.unpack_from(batch)[1]

    def run(self):
        for _ in range(20):
            self.confirm()
            self.advance(0.02)

    def serve(self):
        self.node = StorageNode(self, ME, Config(), (), disk=(self.log, self.recovered))
        self.node.start()
        self.run()
        assert self.node.replica.context.serving

    def answer(self, request):
        server, transport = LineServerFactory(self.node, self).buildProtocol(None), StringTransport()
        server.makeConnection(transport)
        server.dataReceived(grammar.encode(request) + b"\n")
        self.run()
        return transport.value().decode()


@pytest.fixture
def machine(tmp_path, monkeypatch, request):
    monkeypatch.setattr(subprocess, "Popen", Mock())
    made = Machine(tmp_path, getattr(request, "param", 0.0))
    yield made
    made.folder.close()


class Diskless(Clock):
    """A node without a data directory that has one record, and its reactor. Its threads run at once."""

    def __init__(self):
        super().__init__()
        self.getThreadPool = self.addSystemEventTrigger = Mock()
        self.node = StorageNode(self, Member("1:life", 1, "s1", "node:1"), Config(), ())
        self.node._peers.send = Mock()
        self.node.start()
        self.advance(0.1)
        self.node.cmd_write(Write("key", "value"))

    def lose(self):
        self.node.replica.membership.fence(view_of("2", era=9), self.seconds())
        self.advance(0.1)


@pytest.fixture
def full_disk(monkeypatch):
    """A backup fails after it has begun, until the returned list is emptied."""
    is_full, replace = [True], Checkpoint.replace

    def fail(checkpoint, *arguments):
        if is_full:
            raise OSError(errno.ENOSPC, "")
        replace(checkpoint, *arguments)

    monkeypatch.setattr(Checkpoint, "replace", fail)
    return is_full
