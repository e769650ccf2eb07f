"""Reads a server's cluster membership from its volume, for itself and for other servers that ask."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from secrets import token_hex

from attrs import evolve
from msgspec import structs

from dida.machine.cluster import standing
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.registrar import Registrar
from dida.machine.cluster.standing import Action, Facts, Report
from dida.machine.project.files import StateFolder
from dida.process.clock import utc
from dida.storage.disk.folder import storage_folders
from dida.supervisor.facts import facts_for
from dida.supervisor.founding import MARKER

INVITATION_LIFETIME = timedelta(minutes=5)


class Volume:
    """A server's persistent files: its `.dida` folder and its data directory.

    It is thread-safe, since it reads the files on each call.
    """

    def __init__(self, folder: Path, data: Path, servers: tuple[str, ...], name: str = "") -> None:
        self.folder = folder
        self.data = data
        self.servers = servers
        self.name = name
        """The server's name, once it is known."""
        self.membership = MachineFolder(StateFolder(folder).membership)
        self.incarnation = token_hex(8)

    def facts(self) -> Facts:
        """Return the volume's state, from which the `standing` module decides what to do. Raises UserError."""
        facts = facts_for(self.folder, Action.UP)
        return evolve(
            facts,
            name=facts.name or self.name,
            listed=self.servers,
            founding=Generations(self.membership.path).own().founding,
            has_records=bool(storage_folders(self.data)),
            has_cluster_data=(self.data / MARKER).exists(),
        )

    def report(self, asker: str) -> Report:
        """Return this server's state for another, authenticated server.

        A cluster member includes an invitation, unless `asker` was removed from the cluster.
        """
        report = standing.report_of(self.facts(), self.incarnation)
        if report.volume != "member":
            return report
        servers = self.membership.machine.settings.server_list
        generation = Generations(self.membership.path).own()
        invitation = ""
        if not standing.was_removed(asker, servers, self.membership.roster(), generation):
            invitation = Registrar(self.membership).invite("server", utc() + INVITATION_LIFETIME)
        return structs.replace(report, founding=generation.founding, generation=generation.rank, invitation=invitation)
