"""A watch's reply may take longer than its timeout while its bytes keep arriving, as on a slow link."""

import asyncio
import selectors
import socket
from functools import partial
from unittest.mock import patch

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory, Protocol

from dida.base.addresses import Address
from dida.client import aio
from dida.client.effects import Ask
from dida.client.system_client import Connections
from dida.errors import TimedOut
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Status
from tests.support.memory_network import Endpoint, MemoryNetwork

ADDRESS = Address("node", 1)
TIMEOUT = 1.0


def time_of(number):
    """Return when a piece of a reply is sent: two in each timeout, and never at its very end."""
    return (number + 0.25) * TIMEOUT / 2


class Trickle(Protocol):
    """Answers its first request at once. It sends later replies in pieces."""

    def __init__(self, clock, pieces):
        self.clock, self.pieces = clock, pieces

    def dataReceived(self, data):
        if data.startswith(b"#1 "):
            self.transport.write(b"#1 ok\r\n")
            return
        for number, piece in enumerate(self.pieces):
            send = self.transport.loseConnection if piece == b"end" else partial(self.transport.write, piece)
            self.clock.callLater(time_of(number), send)


def pieces_of(count, is_complete=True):
    return [b"#2 ok ", *[b"x"] * count, *[b"\r\n"] * is_complete]


def outcome(network, call):
    """Return whether a call has succeeded, and its seconds."""
    began = network.seconds()
    try:
        network.result(call)
    except TimedOut:
        return False, round(network.seconds() - began)
    return True, round(network.seconds() - began)


CASES = pytest.mark.parametrize(
    ("pieces", "transfer_time", "expected"),
    [
        (pieces_of(9), 10, (True, 5)),
        (pieces_of(9), 0, (False, 1)),
        (pieces_of(99), 10, (False, 11)),
        (pieces_of(3, is_complete=False), 10, (False, 3)),
        ([], 10, (False, 1)),
    ],
    ids=["slow", "another request", "too slow", "stalled", "silent"],
)
RESPONSES = pytest.mark.parametrize(
    ("pieces", "expected"), [([b"x"] * 10 + [b"end"], (True, 5)), ([b"x"] * 4, (False, 3))], ids=["slow", "stalled"]
)


@CASES
def test_the_twisted_client_waits_while_a_reply_arrives(monkeypatch, pieces, transfer_time, expected):
    network = MemoryNetwork(monkeypatch)
    network.ports[ADDRESS] = Factory.forProtocol(lambda: Trickle(network, pieces))
    driver = Connections(network)

    def ask():
        yield Ask(ADDRESS, Status(), TIMEOUT, transfer_time=transfer_time)

    network.result(driver.drive(ask()))
    assert outcome(network, driver.drive(ask())) == expected


@RESPONSES
def test_the_twisted_client_waits_while_a_gateways_response_arrives(monkeypatch, pieces, expected):
    network = MemoryNetwork(monkeypatch)
    network.ports[ADDRESS] = Factory.forProtocol(lambda: Trickle(network, pieces))
    monkeypatch.setattr("dida.protocols.connections.tls.endpoint", lambda *_, **options: Endpoint(network, ADDRESS))
    driver = Connections(network)
    assert outcome(network, Deferred.fromCoroutine(driver.post(ADDRESS, b"POST", TIMEOUT))) == expected


class SkippingSelector(selectors.DefaultSelector):
    """Moves a virtual clock forward instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        events = super().select(0)
        if not events:
            self.now += timeout or 0
        return events


def on_asyncio(pieces, request):
    """Return whether `request(driver)` has succeeded against a server that trickles, and its virtual seconds."""
    selector = SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    ours, theirs = socket.socketpair()

    async def open_pair(address, access, protocol, timeout, is_gateway=False):
        transport, _ = await loop.create_connection(lambda: protocol, sock=ours)
        for number, piece in enumerate(pieces):
            send = partial(theirs.shutdown, socket.SHUT_WR) if piece == b"end" else partial(theirs.send, piece)
            loop.call_later(time_of(number), send)
        return transport, None

    async def main():
        driver = aio._Driver((), Access())
        try:
            await request(driver)
        except TimedOut:
            return False, round(loop.time())
        finally:
            await driver.close()
        return True, round(loop.time())

    with theirs, patch.object(aio, "_open", open_pair), asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(main())


@CASES
def test_the_asyncio_client_waits_while_a_reply_arrives(pieces, transfer_time, expected):
    step = Ask(ADDRESS, Status(), TIMEOUT, transfer_time=transfer_time)
    first_reply = [piece.replace(b"#2", b"#1") for piece in pieces]
    assert on_asyncio(first_reply, lambda driver: driver.ask(step)) == expected


@RESPONSES
def test_the_asyncio_client_waits_while_a_gateways_response_arrives(pieces, expected):
    assert on_asyncio(pieces, lambda driver: driver.post(ADDRESS, b"POST", TIMEOUT)) == expected
