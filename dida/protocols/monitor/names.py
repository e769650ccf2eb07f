"""Translates the addresses and incarnations by which messages refer to nodes into the node ids that a monitor shows."""

from __future__ import annotations

from collections.abc import Callable

from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.whole import KnownNodes

MAX_NAMES = 10_000


class Names:
    """A cache of the ids of other nodes.

    It is filled by calling `system`, which returns this node's list of the nodes that it knows.
    """

    def __init__(self, system: Callable[[], Ok]) -> None:
        self._system = system
        self._by_address: dict[str, str] = {}
        self._by_replica: dict[str, str] = {}

    def refresh(self) -> None:
        """Add the known storage nodes, schedulers and workers to the cache.

        Stopped nodes stay in it, since messages still mention them.
        """
        known = grammar.structure(self._system().object, KnownNodes)
        for member in known.storage:
            self.add(member.url, member.id)
            self._by_replica[str(member.replica)] = member.id
        for node in (*known.schedulers, *known.workers):
            self.add(node.url, node.id)

    def add(self, address: str, id: str) -> None:
        """Remember the id of the node at HOST:PORT."""
        if len(self._by_address) >= MAX_NAMES:
            self._by_address.clear()
        self._by_address[address] = id

    def of_address(self, address: str) -> str:
        """Return the id of the node at HOST:PORT, or else that address."""
        if address not in self._by_address:
            self.add(address, address)
            self.refresh()
        return self._by_address.get(address, address)

    def of_incarnation(self, incarnation: str) -> str:
        """Return a storage node's id, such as `s1`, given the name of one of its incarnations, such as `1:a`.

        If the id is not cached, return a text such as `replica 1`.
        """
        replica = incarnation.partition(":")[0]
        return self._by_replica.get(replica, f"replica {replica}")

    def of_stream(self, stream: str) -> str:
        """Return the id of the storage node from which a stream of updates comes.

        For a stream of commits, the id is followed by `!`.
        """
        if stream.partition(":")[0] not in self._by_replica:
            self.refresh()  # a worker learns of the storage nodes with its first step
        owner = self.of_incarnation(stream)
        return f"{owner}!" if stream.endswith("!") else owner
