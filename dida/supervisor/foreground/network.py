"""Binds the ports of `dida worker`, and notices when the name of a server gets another address."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Collection, Iterable
from typing import Any

from twisted.internet import tcp

from dida.errors import UserError

MAX_PORTS_TRIED = 200


def listen(host: str, port: int | None, first: int, flag: str) -> socket.socket:
    """Return a socket that listens on `port` or, without one, on the first free port from `first`.

    An empty host means all addresses. Raises UserError.
    """
    is_dual = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
    code = errno.EADDRINUSE
    for each in [port] if port else range(first, min(first + MAX_PORTS_TRIED, 65_536)):
        try:
            listening = socket.create_server((host, each), family=family, backlog=1024, dualstack_ipv6=is_dual)
        except OSError as problem:
            code = problem.errno or 0
        else:
            listening.setblocking(False)
            return listening
    where = f"port {port or first} of {host}" if host else f"port {port or first}"
    raise UserError(f"cannot listen on {where}: {os.strerror(code).lower()}: choose another {flag}")


class ServerAddresses:
    """Tracks the IP addresses of the servers' host names, to detect changes.

    A replaced container may vanish without closing its connections, which TCP would take a minute to find out.
    """

    def __init__(self) -> None:
        self._known: dict[str, set[str]] = {}

    def abandoned(self, names: Iterable[str]) -> set[str]:
        """Resolve the host names, and return the IP addresses that they have lost since the last call. This blocks."""
        before = self._known
        self._known = {name: _resolve(name) or before.get(name, set()) for name in names}
        earlier = {address for name in self._known for address in before.get(name, ())}
        return earlier.difference(*self._known.values())


def _resolve(name: str) -> set[str]:
    try:
        return {str(entry[4][0]) for entry in socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)}
    except OSError:
        return set()


def disconnect_from(reactor: Any, addresses: Collection[str]) -> None:
    """Abort the reactor's outgoing connections to these IP addresses.

    The clients that used them then reconnect by host name.
    """
    for connection in reactor.getReaders():
        if isinstance(connection, tcp.Client) and connection.getPeer().host in addresses:
            connection.abortConnection()
