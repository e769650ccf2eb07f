"""Flushes a node's outgoing data without returning to the reactor, just before the node kills or pauses itself.

A line that a monitor shows as sent may still be in one of three buffers: the connection's own, the one for small TLS
writes, and the TCP transport's. Nothing is read or closed here.
"""

from __future__ import annotations

import select
from collections.abc import Iterable
from typing import Any

from twisted.internet.interfaces import IReactorFDSet
from twisted.internet.tcp import Connection

from dida.process.clock import monotonic
from dida.protocols.connections import tls
from dida.protocols.line_client import LineClient
from dida.protocols.line_server import LineServer

FLUSH_TIMEOUT = 1.0
"""The time limit for flushing the buffers."""


def send_unsent(reactor: IReactorFDSet, connections: Iterable[LineServer | LineClient]) -> None:
    """Flush the connections' buffered output, as far as the sockets have room. Do not wait for slow peers."""
    for connection in connections:
        connection.flush()
        tls.flush(connection.transport)

    until = monotonic() + FLUSH_TIMEOUT
    ended: set[Any] = set()
    while (transports := _writable(reactor) - ended) and monotonic() < until:
        for transport in transports:
            if transport.doWrite():
                ended.add(transport)
                transport.startWriting()  # after a pause, the reactor has to find that end too


def _writable(reactor: IReactorFDSet) -> set[Any]:
    """Return the TCP transports that have bytes to send, and room for some in their sockets."""
    waiting = {each.fileno(): each for each in reactor.getWriters() if isinstance(each, Connection) and each.connected}
    poll = select.poll()
    for descriptor in waiting:
        poll.register(descriptor, select.POLLOUT)
    return {waiting[descriptor] for descriptor, _ in poll.poll(0)}
