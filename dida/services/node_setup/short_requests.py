"""A minimal HTTP server for metrics and probes: one request without a body on each connection, within fixed limits."""

from __future__ import annotations

from typing import Any

from twisted.internet.interfaces import IDelayedCall
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from dida.protocols.connections.tls import close

MAX_CONNECTIONS = 50
"""The maximum number of connections. A further one replaces the oldest."""
MAX_REQUEST = 8192
"""The longest request, in bytes."""
REQUEST_TIMEOUT = 10.0


class _ShortRequest(Protocol):
    transport: Any
    factory: Any

    def __init__(self) -> None:
        self._received = b""
        self._answered = False
        self._timeout: IDelayedCall | None = None

    def connectionMade(self) -> None:
        self._timeout = self.factory.reactor.callLater(REQUEST_TIMEOUT, self.transport.abortConnection)
        self.factory.open[self] = None
        if len(self.factory.open) > MAX_CONNECTIONS:
            next(iter(self.factory.open)).transport.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        if self._answered:
            return
        self._received += data
        if b"\r\n\r\n" in self._received:
            head, body = self.factory.respond(self._received, self.transport)
            head += b"\r\nContent-Type: %b\r\nContent-Length: %d" % (self.factory.content_type.encode(), len(body))
            self.transport.write(
                b"HTTP/1.0 %b\r\n\r\n%b" % (head, b"" if self._received.startswith(b"HEAD ") else body)
            )
            self._answered = True
            close(self.transport)
        elif len(self._received) > MAX_REQUEST:
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.factory.open.pop(self, None)
        if self._timeout is not None and self._timeout.active():
            self._timeout.cancel()


class ShortRequests(Factory):
    """The protocol factory of a minimal HTTP port. A subclass answers the requests in `respond`."""

    noisy = False
    protocol = _ShortRequest
    content_type = "text/plain"

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self.open: dict[_ShortRequest, None] = {}
        """The connections, the oldest first."""

    def respond(self, request: bytes, transport: Any) -> tuple[bytes, bytes]:
        """Return a response's head (its status, followed by any extra headers) and its body."""
        raise NotImplementedError
