"""Periodic tasks that spread a cluster's list of servers and its roster (members, tokens and revocations)."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from dida.base.addresses import Address
from dida.client.connections.membership import ListSync, Peers, Removed, RosterSync
from dida.errors import DidaError, UserError, plain
from dida.machine.cluster.folder import MachineFolder
from dida.supervisor.duties import Duty
from dida.supervisor.generations import Exchange

MAX_ISOLATION_SECONDS = 60.0
"""The seconds for which a machine may fail to get the roster from any server before the status reports it."""
ADVICE = "correct that, since it may accept revoked keys and tokens until then"


class CopyRoster(Duty):
    """Copies the roster from one server while that server is listed. It is not an error if the server is down."""

    advice = ADVICE
    serves_steps = True

    def __init__(
        self,
        folder: MachineFolder,
        server: Address,
        peers: Peers,
        exchange: Exchange,
        on_removed: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = f"copy the roster from {server.host}"
        self.server_error = ""
        """The last error in getting the roster from the server, or empty once an attempt has had none.

        An error in this machine's own files, or its removal from the cluster, leaves this unchanged.
        """
        self._own_name = folder.machine.name
        self._is_foreign = False
        self._server = server
        self._exchange = exchange
        self._sync = RosterSync(folder, server, peers)
        self._on_removed = on_removed

    def run_once(self, now: float) -> None:
        if self.is_finished:
            return
        try:
            generation = self._exchange.shared_generation(self._server)
            if generation is not None:
                self._sync.pull(lambda: self._exchange.is_highest(generation))
        except Removed:
            self._on_removed()
        except UserError:  # this machine's own files
            raise
        except DidaError as error:
            self.server_error = plain(error)
            self._is_foreign = bool(error.object.get("other_founding"))
        else:
            self.server_error = ""
            self._is_foreign = False

    def problems(self) -> Sequence[str]:
        if not self._is_foreign:
            return ()
        what = f"{self._server.host} belongs to another cluster than {self._own_name} ({self.server_error})"
        return [f"{what}: stop the one that has the wrong volume"]


class KeepRoster(Duty):
    """Merges local `dida token` changes into the roster, and runs a `CopyRoster` for every other listed server."""

    name = "update its roster"
    advice = ADVICE
    serves_steps = True

    def __init__(
        self, folder: MachineFolder, start_copying: Callable[[Address], CopyRoster], on_removed: Callable[[], None]
    ) -> None:
        self._folder = folder
        self._start_copying = start_copying
        self._on_removed = on_removed
        self._copies: dict[Address, CopyRoster] = {}
        self._isolated_since: float | None = None
        self._problems: list[str] = []

    def run_once(self, now: float) -> None:
        self.follow_servers()
        machine = self._folder.machine
        roster = self._folder.update_roster(lambda roster: roster)
        if machine.key in roster.revoked():
            self._on_removed()
        self._check_isolation(machine.name, {each.name for each in roster.active().values()}, now)
        if not os.access(self._folder.path, os.W_OK):  # say so before a revocation is missed
            raise UserError(f"{self._folder.path} is not writable")

    def problems(self) -> Sequence[str]:
        return self._problems

    def follow_servers(self) -> None:
        """Start copying from new servers, and stop copying from those that were dropped from the list."""
        machine = self._folder.machine
        servers = [server for _, server in machine.settings.on_servers("pcs") if server.host != machine.name]
        for dropped in self._copies.keys() - servers:
            self._copies.pop(dropped).is_finished = True
        for server in servers:
            if server not in self._copies:
                self._copies[server] = self._start_copying(server)

    def _check_isolation(self, name: str, joined: set[str], now: float) -> None:
        errors = [copy.server_error for server, copy in self._copies.items() if server.host in joined]
        if not errors or not all(errors):
            self._isolated_since = None
            self._problems = []
        elif self._isolated_since is None:
            self._isolated_since = now
        elif now - self._isolated_since >= MAX_ISOLATION_SECONDS:
            self._problems = [f"{name} gets the roster from no server ({errors[0]}): start one, or check the firewall"]


class CopyServerList(Duty):
    """Copies the committed list of servers from a server's own storage node."""

    name = "save the list of servers"

    def __init__(self, folder: MachineFolder, peers: Peers | None = None) -> None:
        self._sync = ListSync(folder, peers)

    def run_once(self, now: float) -> None:
        try:
            self._sync.pull()
        except UserError:  # this machine's own files
            raise
        except DidaError:
            return  # the storage node is not serving, which the status says already
