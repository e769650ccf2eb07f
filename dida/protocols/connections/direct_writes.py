"""Writes directly to a connection's socket while that has room, bypassing Twisted's buffer.

Twisted's `transport.write` sends in a later reactor iteration, after two more system calls. Lines are small, so they
usually fit into the socket at once. What does not fit goes to the transport, as does all later data until the transport
has caught up. Meanwhile the producer is paused. With TLS, everything goes to the transport.
"""

from __future__ import annotations

from typing import Any

from twisted.internet.interfaces import IPullProducer
from zope.interface import implementer

from dida.protocols.connections.tls import is_secured


@implementer(IPullProducer)
class Writer:
    """Writes to one transport, and pauses the optional `producer` (an IPushProducer) while the socket is full."""

    def __init__(self, transport: Any, producer: Any = None) -> None:
        self._transport = transport
        self._producer = producer
        self._send = getattr(transport, "writeSomeData", None) if not is_secured(transport) else None
        self._behind = self._has_had_initial_resume = False
        if self._send is None and producer is not None:
            transport.registerProducer(producer, True)

    def write(self, data: bytes) -> None:
        """Send bytes, after all that was written before."""
        if self._send is None or self._behind:
            self._transport.write(data)
            return
        sent = self._send(data)
        if sent == len(data):
            return
        rest = memoryview(data)
        while isinstance(sent, int) and sent:
            rest = rest[sent:]
            if not rest:
                return
            sent = self._send(rest)
        self._transport.write(bytes(rest))  # the transport also detects a lost connection
        self._behind, self._has_had_initial_resume = True, False
        if self._producer is not None:
            self._producer.pauseProducing()
        self._transport.registerProducer(self, False)

    def resumeProducing(self) -> None:
        """Return to direct writes, now that the transport's buffer is empty.

        The transport also calls this once at registration, and that call is ignored.
        """
        if not self._has_had_initial_resume:
            self._has_had_initial_resume = True
            return
        self._transport.unregisterProducer()
        self._behind = False
        if self._producer is not None:
            self._producer.resumeProducing()

    def stopProducing(self) -> None:
        """Do nothing: the connection is gone, and its protocol is notified."""
