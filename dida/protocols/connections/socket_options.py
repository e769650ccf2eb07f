"""Sets the socket options of line-protocol connections, and asks the kernel whether a connection has closed.

Lines are small and are sent at once. Where the platform has the options, a peer that vanishes with its machine or its
network is detected after about `KEEPALIVE_IDLE_SECONDS` + `PROBES` * `PROBE_INTERVAL` seconds, whether or not something
is sent to it.
"""

from __future__ import annotations

import select
import socket
from typing import Any

from dida.protocols.connections.dialling import set_option
from dida.protocols.connections.tls import is_secured

KEEPALIVE_IDLE_SECONDS = 30
"""The seconds of silence after which the kernel starts to send keepalive probes."""
PROBE_INTERVAL = 10
"""The seconds between two keepalive probes."""
PROBES = 3
"""The number of unanswered keepalive probes after which the kernel drops the connection."""
_OPTIONS = {
    "TCP_KEEPIDLE": KEEPALIVE_IDLE_SECONDS,
    "TCP_KEEPINTVL": PROBE_INTERVAL,
    "TCP_KEEPCNT": PROBES,
    "TCP_USER_TIMEOUT": 1000 * (KEEPALIVE_IDLE_SECONDS + PROBES * PROBE_INTERVAL),
}
"""The TCP keepalive options, by name since some platforms lack them.

`TCP_USER_TIMEOUT` limits how long sent data may stay unacknowledged, in milliseconds.
"""
_SETTINGS = [
    *((socket.IPPROTO_TCP, getattr(socket, name), value) for name, value in _OPTIONS.items() if hasattr(socket, name)),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
]


def _socket_of(transport: Any) -> Any:
    """Return the socket of a connection, also of one with TLS; None if it has none."""
    tcp = transport.transport if is_secured(transport) else transport
    return tcp.getHandle() if hasattr(tcp, "getHandle") else None


def tune(transport: Any) -> None:
    """Enable TCP_NODELAY and keepalive on a transport, if it is a TCP connection."""
    handle = _socket_of(transport)
    if handle is None:
        return
    for setting in _SETTINGS:
        set_option(handle, *setting)


def has_ended(transport: Any) -> bool:
    """Return True if the peer has closed its sending side, though there may be bytes to read before that."""
    handle = _socket_of(transport)
    if handle is None or not hasattr(select, "POLLRDHUP"):
        return False
    poll = select.poll()
    poll.register(handle, select.POLLRDHUP)
    return bool(poll.poll(0))


def is_broken(transport: Any) -> bool:
    """Return True if the kernel has given the connection up, after a reset or unanswered probes.

    The reactor does not notice that on a connection that it neither reads nor writes.
    """
    handle = _socket_of(transport)
    if handle is None:
        return False
    try:
        handle.getpeername()
    except OSError:
        return True
    return False
