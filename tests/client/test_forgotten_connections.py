"""After a NAT has forgotten a client's connections, only one call fails."""

import asyncio
import socket
import threading
from contextlib import closing, suppress

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred

from dida.base.addresses import Address
from dida.client import aio
from dida.client.connections import sockets
from dida.client.effects import Ask
from dida.client.system_client import Connections
from dida.errors import TIMED_OUT, DidaError
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Ok, Ping

BRIEF, PATIENT = 0.2, 30.0


class Server:
    """Answers `ok`, except on the connections that it has forgotten. It holds the reply to a request for 99 s."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = Address("127.0.0.1", self.listener.getsockname()[1])
        self.connections, self.forgotten, self.held = [], [], []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                self.connections.append(self.listener.accept()[0])
                threading.Thread(target=self._serve, args=[self.connections[-1]], daemon=True).start()

    def _serve(self, connection):
        with suppress(OSError), connection.makefile("rb") as lines:
            for line in lines:
                reply = line.split()[0] + b" ok\r\n" if line.startswith(b"#") else b"ok\r\n"
                if b"99" in line:
                    self.held.append((connection, reply))
                elif connection not in self.forgotten:
                    connection.sendall(reply)

    def forget(self):
        self.forgotten = list(self.connections)

    def release(self):
        for connection, reply in self.held:
            connection.sendall(reply)

    def close(self):
        for each in (self.listener, *self.connections):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()


@pytest.fixture
def servers():
    with closing(Server()) as one, closing(Server()) as other:
        yield one, other


async def check_recovery(ask, servers, begin):
    """`begin` starts a coroutine in the background, and returns something to await."""
    one, other = servers
    for server in servers:
        await ask(Ask(server.address, Ping(), PATIENT))
        server.forget()
    long_call = begin(ask(Ask(one.address, Ping(deadline=99.0), PATIENT)))

    with pytest.raises(DidaError) as raised:
        await ask(Ask(one.address, Ping(), BRIEF))
    assert raised.value.code == TIMED_OUT
    for server in (one, other):
        assert await ask(Ask(server.address, Ping(), PATIENT)) == Ok()

    one.release()
    assert await long_call == Ok()


def test_an_asyncio_client_connects_anew(servers):
    driver = aio._Driver([servers[0].address], Access())
    asyncio.run(check_recovery(driver.ask, servers, asyncio.ensure_future))


@pytest_twisted.ensureDeferred
async def test_a_twisted_client_connects_anew(servers):
    from twisted.internet import reactor

    driver = Connections(reactor)
    try:
        await check_recovery(driver.ask, servers, Deferred.fromCoroutine)
    finally:
        await driver.close()


def test_a_blocking_client_connects_anew(servers):
    with closing(sockets.Connections(Access())) as connections:
        for server in servers:
            connections.ask(server.address, Ping(), PATIENT)
            server.forget()

        with pytest.raises(DidaError, match=TIMED_OUT):
            connections.ask(servers[0].address, Ping(), BRIEF)
        assert [connections.ask(server.address, Ping(), PATIENT) for server in servers] == [Ok(), Ok()]
