"""Real storage nodes in memory and in virtual time, and connections to them like those of `nc`."""

import re

from twisted.internet.protocol import Factory, Protocol

from dida.base.addresses import Address, StorageAddress
from dida.protocols.replication.views import Member
from dida.storage.replication.base.config import Config
from dida.storage.server.node import StorageNode
from tests.support.memory_network import Endpoint, MemoryNetwork

TIME = re.compile(r"^\d\d:\d\d:\d\d\.\d{3} ")


class Session(Protocol):
    """Collects what a node sends."""

    def __init__(self):
        self.received = b""

    def dataReceived(self, data):
        self.received += data

    @property
    def server(self):
        """The node's side of the connection."""
        return self.transport.other.protocol

    @property
    def is_open(self):
        return self.transport.connected

    def take(self):
        """Return the lines since the last call, without their times."""
        lines = self.received.decode().splitlines()
        self.received = b""
        return [TIME.sub("", line) for line in lines]

    def ask(self, line):
        """Send a line, and return all that arrives within a moment."""
        self.transport.write(line.encode() + b"\r\n")
        self.transport.network.run(0.25)
        return self.take()


class Group:
    """The storage nodes s1, s2 and so on."""

    def __init__(self, monkeypatch, size=3, failpoints=None):
        self.network = network = MemoryNetwork(monkeypatch)
        self.named = [StorageAddress(n, f"s{n}", Address("a", 5000 + n)) for n in range(1, size + 1)]
        self.nodes = {}
        for each in self.named:
            me = Member(f"{each.replica}:a", each.replica, each.id, str(each.address))
            self.nodes[each.id] = node = StorageNode(network, me, Config(), self.named, failpoints=failpoints)
            network.listen(each.address, node)
            node.start()
        network.run(2)

    def address(self, id):
        return next(each.address for each in self.named if each.id == id)

    def connect(self, where):
        address = self.address(where) if isinstance(where, str) else where
        return self.network.result(Endpoint(self.network, address).connect(Factory.forProtocol(Session)))

    def monitor(self, where, topics=""):
        session = self.connect(where)
        assert session.ask(f"monitor {topics}")[0] == "ok"
        return session

    def ask(self, where, line):
        [reply] = self.connect(where).ask(line)
        return reply

    def kill(self, id):
        self.network.close(self.address(id))
        self.nodes.pop(id).stop()
