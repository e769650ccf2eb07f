"""Simulates a network partition (a *cut*) by blocking one node's outgoing connections to some addresses.

It acts like a firewall that drops packets. Every connection between two nodes is opened by one of them. So if both stop
writing and reading on the connections that they opened, nothing passes in either direction, and clients are not
affected. Nothing is ever refused, since that would suggest that the node has died.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from twisted.internet.defer import Deferred

from dida.base.addresses import Address, NodeAddress

MAX_HELD_BYTES = 16 * 2**20
"""The most bytes that are buffered on one blocked connection. Beyond that it breaks, as if TCP had given up."""


class Holdable(Protocol):
    """The interface of a connection that a `Barrier` can block and unblock. `LineClient` implements it."""

    def hold(self) -> None: ...

    def release(self) -> None: ...


class HeldBytes:
    """Replaces a connection's writer during a partition, and buffers what is written."""

    def __init__(self, on_overflow: Callable[[], None]) -> None:
        self.data = bytearray()
        self._on_overflow = on_overflow

    def write(self, data: bytes) -> None:
        """Append bytes to the buffer, or call `on_overflow` if they do not fit."""
        if len(self.data) + len(data) > MAX_HELD_BYTES:
            self._on_overflow()
        else:
            self.data += data


def place_of(address: Address) -> Address:
    """Return an address in canonical form, so that `localhost`, `127.0.0.1` and `::1` compare equal."""
    return Address(address.machine, address.port)


class Barrier:
    """Blocks one node's outgoing connections to the nodes from which it is cut off.

    It tracks the connections that are registered with `add`, so that it can block them later.
    """

    def __init__(self) -> None:
        self.ids: frozenset[str] = frozenset()
        self.connections: dict[Holdable, Address] = {}
        self._places: frozenset[Address] = frozenset()
        self._attempts: dict[Deferred[None], Address] = {}

    def blocks(self, address: Address) -> bool:
        """Return True if nothing may pass to or from that address."""
        return place_of(address) in self._places

    def until_open(self, address: Address) -> Deferred[None]:
        """Return a Deferred that fires when an address is no longer blocked. The caller limits the wait."""
        attempt: Deferred[None] = Deferred(self._attempts.__delitem__)
        self._attempts[attempt] = address
        return attempt

    def add(self, connection: Holdable, address: Address) -> None:
        """Register a new connection, and hold it if its address was blocked while it was connecting."""
        self.connections[connection] = address
        if self.blocks(address):
            connection.hold()

    def remove(self, connection: Holdable) -> None:
        """Forget a connection that has ended."""
        self.connections.pop(connection, None)

    def block(self, nodes: Iterable[NodeAddress]) -> None:
        """Block exactly these nodes from now on."""
        nodes = list(nodes)
        self.ids = frozenset(node.id for node in nodes)
        self._places = frozenset(place_of(node.address) for node in nodes)

        for connection, address in list(self.connections.items()):
            if self.blocks(address):
                connection.hold()
            else:
                connection.release()

        for attempt, address in list(self._attempts.items()):
            if attempt in self._attempts and not self.blocks(address):
                del self._attempts[attempt]
                attempt.callback(None)
