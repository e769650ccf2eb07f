"""Serves a node's Prometheus metrics over HTTP, in reply to a `GET` of any path, with one request per connection."""

from __future__ import annotations

import os
import re
import socket
from ipaddress import ip_address
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred

from dida.base.addresses import Address
from dida.base.permissions import EVERYTHING, Permission
from dida.errors import UserError
from dida.protocols.access.authentication import Caller, refusal_of
from dida.protocols.access.protection import gate_of
from dida.protocols.connections.tls import secured
from dida.protocols.line_server import LineServerFactory
from dida.protocols.monitor.prometheus import TEXT, Exposition
from dida.services.node_setup.short_requests import ShortRequests

OWN_PORT = "url"
"""The value of `--metrics` that makes a node serve its metrics on its main port."""


def metrics_address(text: str) -> Address | str:
    """Parse `--metrics` into an address, or return `OWN_PORT` for the node's main port. Raises UserError."""
    if text == OWN_PORT:
        return text
    host, _, port = text.rpartition(":")
    if not (port.isascii() and port.isdigit() and int(port) < 65_536):
        raise UserError(f"invalid [HOST:]PORT {text!r}: write a port, as in 9100")
    try:
        return Address(socket.gethostbyname(host or "127.0.0.1"), int(port))
    except (OSError, UnicodeError):
        raise UserError(f"cannot find the host {host}: write a name or an IPv4 address of this machine") from None


class _Scrapes(ShortRequests):
    """Answers HTTP requests for the metrics, after checking the caller's permission."""

    content_type = TEXT

    def __init__(self, reactor: Any, metrics: Exposition) -> None:
        super().__init__(reactor)
        self._metrics = metrics
        self._gate = gate_of(reactor)

    def respond(self, request: bytes, transport: Any) -> tuple[bytes, bytes]:
        if not request.startswith(b"GET "):
            return b"405 Method Not Allowed\r\nAllow: GET", b""
        caller = self._caller(request, transport)
        if Permission.VIEWER in caller.granted:
            return b"200 OK", self._metrics.text()
        if caller.account:
            return b"403 Forbidden", f"{refusal_of(caller.account, Permission.VIEWER)}\n".encode()
        return b"401 Unauthorized\r\nWWW-Authenticate: Bearer", b"a token or certificate is required\n"

    def _caller(self, request: bytes, transport: Any) -> Caller:
        if self._gate is None:
            return Caller(EVERYTHING)
        found = re.search(rb"(?i)\r\nauthorization:[ \t]*([^\r]*)", request)
        shown = found[1].decode("latin-1") if found is not None else ""
        return self._gate.shown(transport, shown)


class SharedPort(Service):
    """Serves a node's metrics on the node's main port.

    That port already has a fixed number, and is already open and protected.
    """

    def __init__(self, reactor: Any, lines: LineServerFactory, metrics: Exposition) -> None:
        self._metrics = metrics
        lines.scrapes = _Scrapes(reactor, metrics)

    def address(self, node: Address) -> str:
        """Return the address at which the metrics are served, which is the node's own."""
        return str(node)

    def startService(self) -> None:
        super().startService()
        self._metrics.start()

    def stopService(self) -> None:
        super().stopService()
        self._metrics.stop()


class MetricsPort(Service):
    """A separate port for a node's metrics. Raises UserError if it cannot be bound."""

    def __init__(self, reactor: Any, where: Address, metrics: Exposition) -> None:
        self._reactor = reactor
        self._metrics = metrics
        self._port: Any = None
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.setblocking(False)
        try:
            self._socket.bind((where.host, where.port))
            self._socket.listen(16)
        except OSError as problem:
            self._socket.close()
            reason = os.strerror(problem.errno or 0).lower()
            raise UserError(f"cannot listen on {where} (--metrics): {reason}: choose another port") from None
        self._host, self._port_number = self._socket.getsockname()

    def address(self, node: Address) -> str:
        """Return the metrics port's `HOST:PORT`. If it is bound to all interfaces, use the host of `node`."""
        return f"{node.host if ip_address(self._host).is_unspecified else self._host}:{self._port_number}"

    def startService(self) -> None:
        super().startService()
        scrapes = secured(self._reactor, _Scrapes(self._reactor, self._metrics))
        self._port = self._reactor.adoptStreamPort(self._socket.fileno(), self._socket.family, scrapes)
        self._socket.close()
        self._metrics.start()

    def stopService(self) -> Deferred[Any] | None:
        super().stopService()
        self._metrics.stop()
        stopped: Deferred[Any] | None = self._port.stopListening() if self._port is not None else None
        return stopped
