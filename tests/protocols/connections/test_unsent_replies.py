"""A port holds a limited number of bytes for clients that do not read, and loses none for those that do."""

import socket

import pytest
import pytest_twisted
from twisted.internet.error import ConnectionAborted
from twisted.internet.task import Clock
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure

from dida.protocols import line_server
from dida.protocols.connections import reply_queues
from dida.protocols.line_server import LineServerFactory
from dida.protocols.node_commands import ok
from tests.support.desk import Desk, Listener, Wire, run_until

VALUE = "v" * 100_000
LIMIT = 1_000_000


class SlowWire(Wire):
    """A transport that is full after each write, until its client reads."""

    def write(self, data):
        super().write(data)
        if self.producer is not None:
            self.producer.pauseProducing()


class Client:
    """A connection with `count` requests that await their replies."""

    def __init__(self, factory, name, count):
        self.connection = factory.buildProtocol(None)
        self.wire = SlowWire()
        self.connection.makeConnection(self.wire)
        self.connection.dataReceived("".join(f"#{n} write {name}{n} 1\n" for n in range(count)).encode())
        self._pending = [factory.node.waiting[f"{name}{n}"] for n in range(count)]
        self.expected = [f"#{n} ok {VALUE}" for n in range(count)]

    def answer(self, count=None):
        for _ in range(count or len(self._pending)):
            self._pending.pop(0).callback(ok(VALUE))

    def read_piece(self):
        before = len(self.wire.value())
        self.connection.resumeProducing()
        return len(self.wire.value()) > before

    def read_all(self):
        while self.read_piece():
            pass
        self.connection.clock.advance(0)
        return self.wire.lines()


@pytest.fixture
def factory(monkeypatch):
    monkeypatch.setattr(reply_queues, "MAX_UNSENT_BYTES", LIMIT)
    return LineServerFactory(Desk(), Clock(), 200)


def test_the_client_with_the_most_unread_replies_is_disconnected(factory):
    slow, deaf = Client(factory, "slow", 4), Client(factory, "deaf", 50)
    slow.answer()
    deaf.answer()
    assert (slow.wire.closed, deaf.wire.closed) == ("", "aborted")
    assert len(deaf.wire.value()) <= reply_queues.PIECE_BYTES
    assert slow.read_all() == slow.expected
    assert factory.unsent.size == 0


def test_the_limit_is_for_all_connections_together(factory):
    clients = [Client(factory, f"c{n}x", 3) for n in range(20)]
    for client in clients:
        client.answer()
        assert factory.unsent.size <= LIMIT
    spared = [client for client in clients if not client.wire.closed]
    assert len(spared) == 4
    assert all(client.read_all() == client.expected for client in spared)


def test_a_slow_client_gets_any_amount_while_it_keeps_up(factory):
    client = Client(factory, "slow", 100)
    client.answer(5)
    for _ in range(95):
        client.answer(1)
        assert client.read_piece()
    assert client.read_all() == client.expected
    assert not client.wire.closed


def test_replies_that_a_request_of_the_same_connection_causes_count_too(factory):
    client = Client(factory, "deaf", 50)
    factory.node.cmd_read = lambda request: client.answer() or ok()
    client.connection.dataReceived(b"#last read k\n")
    assert client.wire.closed == "aborted"
    assert len(client.wire.value()) <= reply_queues.PIECE_BYTES


def test_a_lost_connection_frees_its_replies(factory):
    client = Client(factory, "gone", 5)
    client.answer()
    client.connection.connectionLost(Failure(ConnectionAborted()))
    assert factory.unsent.size == 0


@pytest.mark.parametrize("does_read", [True, False])
def test_a_half_closed_connection_stays_open_for_its_replies_but_not_for_ever(factory, does_read):
    client = Client(factory, "last", 5)
    client.connection.readConnectionLost()
    client.answer()
    factory.clock.advance(line_server.UNREAD_REPLIES_TIMEOUT - 1)
    assert not client.wire.closed
    if does_read:
        assert client.read_all() == client.expected
        assert client.wire.closed == "wholly"
    else:
        factory.clock.advance(1)
        assert client.wire.closed == "aborted"


def test_a_higher_line_limit_makes_room_for_such_lines(factory):
    client = Client(LineServerFactory(Desk(), Clock(), LIMIT), "large", 30)
    client.answer()
    assert client.read_all() == client.expected


@pytest_twisted.ensureDeferred
async def test_a_socket_that_is_read_late_gets_every_reply_in_order():
    listener = Listener()
    with socket.create_connection(("127.0.0.1", listener.number), 20) as client, client.makefile("rb") as replies:
        client.sendall(b"".join(b"#%d write k%d 1\n" % (n, n) for n in range(200)))
        client.shutdown(socket.SHUT_WR)
        await run_until(listener.reactor, lambda: len(listener.desk.waiting) == 200)
        for pending in listener.desk.waiting.values():
            pending.callback(ok(VALUE))
        assert listener.factory.unsent.size > 0
        assert (await deferToThread(replies.read)).decode().splitlines() == [f"#{n} ok {VALUE}" for n in range(200)]
    await run_until(listener.reactor, lambda: not listener.factory.connections)
    await listener.close()
