"""Connects real nodes and clients through memory, in virtual time."""

from collections import deque

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.protocol import connectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

from dida.base.addresses import Address
from dida.protocols.line_server import LineServerFactory


class Pipe(StringTransport):
    """One end of a connection."""

    def __init__(self, network, protocol):
        super().__init__()
        self.network = network
        self.protocol = protocol
        self.other = None
        self.unread = deque()

    def write(self, data):
        self.network.pending.append(lambda: self.other.receive(data))

    def receive(self, *chunks):
        self.unread += chunks
        while self.unread and self.connected and self.producerState != "paused":
            self.protocol.dataReceived(self.unread.popleft())

    def resumeProducing(self):
        super().resumeProducing()
        self.network.pending.append(self.receive)

    def loseConnection(self):
        self.network.pending.append(self._close)

    abortConnection = loseConnection

    def _close(self):
        for end in (self, self.other):
            if end.connected:
                end.connected = False
                end.protocol.connectionLost(connectionDone)


class Endpoint:
    def __init__(self, network, address):
        self.network = network
        self.address = address

    def connect(self, factory):
        connected = Deferred()
        self.network.pending.append(lambda: connected.called or self._connect(factory, connected))
        return connected

    def _connect(self, factory, connected):
        port = self.network.ports.get(self.address)
        if port is None:
            connected.errback(ConnectionRefusedError())
            return
        peer = IPv4Address("TCP", self.address.host, self.address.port)
        client, server = (Pipe(self.network, each.buildProtocol(peer)) for each in (factory, port))
        client.other, server.other = server, client
        server.protocol.makeConnection(server)
        client.protocol.makeConnection(client)
        connected.callback(client.protocol)


class MemoryNetwork(Clock):
    """The reactor of all its nodes."""

    def __init__(self, monkeypatch):
        super().__init__()
        self.ports = {}
        self.pending = deque()
        monkeypatch.setattr("dida.protocols.line_client.endpoint", self._endpoint)

    def _endpoint(self, reactor, host, port, **options):
        return Endpoint(self, Address(host, port))

    def listen(self, address, node):
        self.ports[address] = LineServerFactory(node, self)

    def close(self, address):
        """Close a port and its connections, as the end of its process would."""
        for connection in self.ports.pop(address).connections:
            connection.transport.abortConnection()

    def run(self, seconds=0.0):
        """Deliver everything that is sent within that time."""
        end = self.seconds() + seconds
        self.advance(0)
        while self.pending or self.seconds() < end:
            self.advance(0 if self.pending else min(0.125, end - self.seconds()))
            while self.pending:
                self.pending.popleft()()
            self.advance(0)

    def result(self, deferred):
        """Run until a call has ended, and return its result."""
        results = []
        deferred.addBoth(results.append)
        self.run()
        while not results:
            self.run(0.125)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]
