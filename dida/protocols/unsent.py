"""Sends what a node has written, without another turn of the reactor, before the node kills or pauses itself.

A line that a monitor shows as sent may still wait in three places: with the other lines of its turn, among the small
writes that TLS collects, and in the buffer of the TCP transport. Nothing is read or closed here.
"""

from __future__ import annotations

import select
from collections.abc import Iterable
from typing import Any

from twisted.internet.interfaces import IReactorFDSet
from twisted.internet.tcp import Connection

from dida.protocols import tls
from dida.protocols.clock import monotonic
from dida.protocols.lines import LineServer
from dida.protocols.links import LineClient

MAX_SECONDS = 1.0
"""The longest time for which the node goes on sending."""


def send_unsent(reactor: IReactorFDSet, connections: Iterable[LineServer | LineClient]) -> None:
    """Give the kernel as much as it has room for. A peer that does not read is not waited for."""
    for connection in connections:
        connection.flush()
        tls.flush(connection.transport)

    until = monotonic() + MAX_SECONDS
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
