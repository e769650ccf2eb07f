"""Tracks a cluster's servers for a running client, from the `system` replies of their process managers (PCS)."""

from __future__ import annotations

from collections.abc import Callable

from dida.base.addresses import Address
from dida.protocols.wire.servers import ServerList

REFRESH_INTERVAL_SECONDS = 2.0
"""Seconds after which an active client asks for the list of servers again."""
REFRESH_TIMEOUT = 0.5


class KnownServers:
    """A client's copy of the cluster's list of servers. It stays empty outside a cluster."""

    def __init__(self) -> None:
        self.pcs: list[Address] = []
        """The address of each server's PCS. The first one is asked for updates of the list."""
        self.former: set[str] = set()
        """The names of the servers that have been removed."""
        self.refresh_at = float("inf")
        self.exchange: Callable[[ServerList], ServerList] = lambda servers: servers
        """Saves a list for the machine's other clients, and returns the newest one that any of them has saved."""
        self._list: ServerList | None = None

    def learn(self, servers: ServerList, port: int) -> None:
        """Adopt a list of servers if it is newer than the known one. Every PCS listens on `port`."""
        if self._list is None or servers.version > self._list.version:
            self._list = self.exchange(servers)
            self.pcs = [Address(name, port) for name in self._list.names]
            self.former = self._list.former

    def reload(self) -> None:
        """Adopt any newer list that another process on this machine has saved while this client was idle."""
        if self._list is not None:
            self.learn(self.exchange(self._list), self.pcs[0].port)

    def ask_last(self, silent: Address) -> None:
        """Move a server that did not reply to the end of the list, so that the others are asked first."""
        self.pcs = sorted(self.pcs, key=lambda each: each == silent)
