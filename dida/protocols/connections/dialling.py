"""Opens and tunes plain sockets in a way that suits every operating system."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any

from dida.base.addresses import Address

IPV4_LOOPBACK = "127.0.0.1"


def dial(address: Address, timeout: float) -> socket.socket:
    """Return a blocking connection. Raises OSError."""
    if prefers_ipv4(address):
        with suppress(ConnectionRefusedError):
            return socket.create_connection((IPV4_LOOPBACK, address.port), timeout)
    return socket.create_connection((address.host, address.port), timeout)


def prefers_ipv4(address: Address) -> bool:
    """Return True if IPv4 should be tried first, which is the case for `localhost`.

    A node there listens on IPv4. Windows would try IPv6 first, and takes two seconds to refuse that.
    """
    return address.host.lower() == "localhost"


def set_option(connection: Any, level: int, option: int, value: int) -> None:
    """Set a socket option, and ignore any OSError.

    macOS refuses to set options after the peer has reset the connection. The next read reports that reset.
    """
    with suppress(OSError):
        connection.setsockopt(level, option, value)
