"""A cluster's servers as a running client knows them. It learns of changes from a PCS's reply to `system`."""

from __future__ import annotations

from collections.abc import Callable

from dida.base.addresses import Address
from dida.protocols.wire.servers import ServerList

REFRESH = 2.0
"""Seconds after which a client that is in use asks for the list again."""
REFRESH_TIMEOUT = 0.5


class KnownServers:
    """It stays empty outside a cluster."""

    def __init__(self) -> None:
        self.pcs: list[Address] = []
        """The PCSs of the listed servers. The first one is asked for the list."""
        self.former: set[str] = set()
        """The names of the servers that have been removed."""
        self.refresh_at = float("inf")
        self.exchange: Callable[[ServerList], ServerList] = lambda servers: servers
        """Saves a list for the machine's other clients, and returns the newest one that any of them has saved."""
        self._list: ServerList | None = None

    def learn(self, servers: ServerList, port: int) -> None:
        """Take a list unless a newer one is known. `port` is that of every PCS."""
        if self._list is None or servers.version > self._list.version:
            self._list = self.exchange(servers)
            self.pcs = [Address(name, port) for name in self._list.names]
            self.former = self._list.former

    def reload(self) -> None:
        """Take the list that another process on this machine may have saved while this client was idle."""
        if self._list is not None:
            self.learn(self.exchange(self._list), self.pcs[0].port)

    def ask_last(self, silent: Address) -> None:
        """Prefer the other servers from now on."""
        self.pcs = sorted(self.pcs, key=lambda each: each == silent)
