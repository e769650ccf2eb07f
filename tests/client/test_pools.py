"""The blocking and the asyncio client keep nothing of nodes that are gone."""

import asyncio
import select
import socket

import pytest

from dida.base.addresses import Address
from dida.client import aio
from dida.client.connections import sockets
from dida.errors import Unreachable
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Ok, Ping
from tests.support.growth import table_sizes


def test_the_blocking_client_drops_closed_connections_and_failed_addresses(monkeypatch):
    def answer_and_vanish(connection, request, timeout):
        listener.accept()[0].close()
        select.select([connection._socket], [], [], timeout)
        return Ok()

    monkeypatch.setattr(sockets.Connection, "ask", answer_and_vanish)
    pool = sockets.Connections()
    sizes = []
    for number in range(5):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = Address(*listener.getsockname())
            pool.ask(address, Ping(), 30)
        if number % 2:
            with pytest.raises(Unreachable):
                pool.ask(address, Ping(), 30)
        sizes.append(table_sizes(pool))
    pool.close()
    assert sizes[-1] == sizes[0]


def test_the_asyncio_client_drops_lost_connections():
    async def main():
        pool = aio._Connections(Access())
        for _ in range(3):
            with socket.create_server(("127.0.0.1", 0)) as listener:
                connection = await pool.connected(Address(*listener.getsockname()))
                listener.accept()[0].close()
            await connection.gone.wait()
        return len(pool._open)

    assert asyncio.run(main()) == 1
