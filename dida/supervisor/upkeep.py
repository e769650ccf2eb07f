"""Sets up the supervisor's periodic background duties that maintain a machine's cluster membership."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from dida.base.addresses import Address
from dida.client.connections.membership import Peers, Removed
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.standing import REMOVED, Action
from dida.supervisor import facts
from dida.supervisor.duties import Duties
from dida.supervisor.generations import Exchange, FollowRecovery, NotifyFormerServer
from dida.supervisor.roster import CopyRoster, KeepRoster


class Upkeep:
    """Starts the periodic jobs that maintain this machine's cluster membership.

    It also tells the supervisor when the machine must stop.
    """

    def __init__(self, folder: MachineFolder, peers: Peers, duties: Duties, restart: Callable[[], None]) -> None:
        """`restart` restarts the machine's workers."""
        self._folder = folder
        self._machine = folder.machine
        self._removed = self._machine.removed
        self._peers = peers
        self._duties = duties
        self._restart = restart
        self._exchange = Exchange(folder, peers)

    def check(self) -> None:
        """Raise an error if this machine must stop.

        For example, the cluster may have revoked its key, or a disaster recovery may have replaced it.
        """
        facts.require(self._folder.path.parent, Action.KEEP_RUNNING)
        if self._removed:
            with suppress(OSError):
                self._folder.change(removed=True)
            raise Removed(f"{self._machine.name} {REMOVED}")

    def add_duties(self) -> None:
        """Add the periodic jobs that exchange the member list, and news of disaster recoveries, with the servers.

        There is a separate job for each server, so that a hanging server does not delay the others.
        """
        roster = KeepRoster(self._folder, self._start_copying, self.on_removed)
        roster.follow_servers()
        self._duties.add(roster)
        for server in self._exchange.former_servers():
            self._duties.add(NotifyFormerServer(self._exchange, server))
        if self._machine.role != "server":
            self._duties.add(FollowRecovery(self._folder, self._restart))

    def on_removed(self) -> None:
        """Note that the cluster has revoked this machine's key."""
        self._removed = True
        self._duties.stop()

    def _start_copying(self, server: Address) -> CopyRoster:
        duty = CopyRoster(self._folder, server, self._peers, self._exchange, self.on_removed)
        self._duties.add(duty)
        return duty
