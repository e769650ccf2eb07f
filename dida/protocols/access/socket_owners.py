"""Asks Linux which account owns the other end of a local TCP connection. See sock_diag(7)."""

from __future__ import annotations

import os
import socket
import struct
import sys
from contextlib import closing
from itertools import count
from typing import Any
from weakref import finalize

PROBE_TIMEOUT = 2.0
"""The seconds that `can_identify_accounts` waits for its own test connection to arrive.

If a NAT (masquerade) rule changes the connection's address, the connection is never recognized.
"""

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 2**32 - 1
_NO_COOKIE = 2**64 - 1
_CONNECTED_STATES = (1, 4, 5)
"""The TCP states of a connected client: ESTABLISHED, or either FIN_WAIT state if it has closed its sending side."""
_MAPPED_PREFIX = bytes(10) + b"\xff\xff"

_HEADER = struct.Struct("=IHHI4x")
"""nlmsghdr: the length, type, flags and sequence number."""
_REQUEST = struct.Struct("=BB2xI36s4xQ")
"""inet_diag_req_v2: the family, protocol, states, endpoints and cookie."""
_REPLY = struct.Struct("=BB2x36s24xII")
"""inet_diag_msg: the family, state, endpoints, uid and inode."""
_ENDPOINTS = struct.Struct("!HH16s16s")
"""The binary layout of a socket's endpoints: local port, remote port, local host, remote host."""


class SocketOwners:
    """Looks up the accounts that own local TCP connections. The constructor raises OSError if that is unsupported.

    It keeps one netlink socket open, so that a lack of descriptors cannot lock DIDA's own account out.
    """

    def __init__(self) -> None:
        if sys.platform != "linux" or not hasattr(socket, "AF_NETLINK"):
            raise OSError("only Linux has sock_diag")
        self._netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
        self._netlink.setblocking(False)  # the kernel answers before `send` returns
        self._numbers = count(1)
        finalize(self, self._netlink.close)  # the instance that the ports share lasts until the process exits

    def close(self) -> None:
        """Close the netlink socket."""
        self._netlink.close()

    def peer_uid(self, connection: socket.socket) -> int | None:
        """Return the uid that has opened an accepted connection, or None if there is any doubt."""
        try:
            uid = self._look_up(connection.family, connection.getpeername(), connection.getsockname())
            connection.getpeername()  # this fails after a reset, when another connection may have the same addresses
        except (OSError, struct.error):
            return None
        return uid

    def _look_up(self, family: int, client: tuple[Any, ...], server: tuple[Any, ...]) -> int | None:
        hosts = [socket.inet_pton(family, address[0]) for address in (client, server)]
        wanted = _ENDPOINTS.pack(client[1], server[1], *hosts)
        reply = self._ask(_REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES, wanted, _NO_COOKIE))
        found_family, state, found, uid, inode = _REPLY.unpack_from(reply)

        # A closed socket has no inode, and reports root. Without any, the kernel falls back to a listener on that port.
        if not inode or state not in _CONNECTED_STATES:
            return None
        return uid if _as_ipv6(found_family, found) == _as_ipv6(family, wanted) else None

    def _ask(self, request: bytes) -> bytes:
        number = next(self._numbers) % 2**32
        header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, number)
        self._netlink.sendto(header + request, (0, 0))
        while True:
            reply, (sender, _) = self._netlink.recvfrom(8192)
            _, kind, _, answered = _HEADER.unpack_from(reply)
            if sender == 0 and answered == number:
                break
        if kind != _SOCK_DIAG_BY_FAMILY:
            raise OSError("there is no such socket")
        return reply[_HEADER.size :]


def _as_ipv6(family: int, endpoints: bytes) -> bytes:
    """Convert packed endpoints to IPv6 form for comparison, since an IPv6 socket can be connected to an IPv4 one."""
    if family == socket.AF_INET6:
        return endpoints
    own_port, other_port, *hosts = _ENDPOINTS.unpack(endpoints)
    return _ENDPOINTS.pack(own_port, other_port, *(_MAPPED_PREFIX + host[:4] for host in hosts))


def can_identify_accounts() -> bool:
    """Return True if the kernel reports the right account for a test connection."""
    try:
        with (
            closing(SocketOwners()) as owners,
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname(), timeout=30) as client,
        ):
            listener.settimeout(PROBE_TIMEOUT)
            while True:
                accepted, address = listener.accept()
                with accepted:
                    if address == client.getsockname():  # nobody else's connection may decide this
                        return owners.peer_uid(accepted) == os.geteuid()
    except OSError:
        return False
