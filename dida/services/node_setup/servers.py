"""Tells a node of a cluster when its machine's list of servers changes, and which of them have joined.

The list is in the directory of the node's certificates, where `dida up` keeps it up to date. A node's command line has
only the servers of the time when it was first started.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from twisted.application.service import MultiService, Service
from twisted.internet.task import LoopingCall

from dida.base.addresses import NodeAddress
from dida.protocols.connections import tls

if TYPE_CHECKING:
    from dida.machine.cluster.folder import MachineFolder
    from dida.protocols.wire.cluster import ClusterSettings

POLL_INTERVAL = 0.25
"""Seconds between two checks of the cluster's files for changes."""
S = TypeVar("S", bound=MultiService)
T = TypeVar("T")


def following_servers(service: S, reactor: Any, follow: Callable[[ClusterSettings], None]) -> S:
    """Add a watcher of the cluster's server list to `service`, and return `service`.

    The watcher calls `follow` at startup, and whenever the list changes. Outside a cluster, `follow` is never called.
    """
    folder = _machine_folder()
    if folder is not None:
        settings = _watch_settings(folder)
        _Follower(reactor, lambda: settings().server_list, lambda _: follow(settings())).setServiceParent(service)
    return service


def following_roster(service: S, reactor: Any, follow: Callable[[list[NodeAddress], set[str]], None]) -> S:
    """Add a watcher of the cluster's membership to `service`, and return `service`.

    The watcher calls `follow` at startup, and whenever a server joins or leaves. The first argument has the schedulers
    of the listed servers that have joined. The second has the names of former servers whose keys are no longer valid.
    Outside a cluster, `follow` is never called.
    """
    folder = _machine_folder()
    if folder is None:
        return service
    from dida.machine.cluster.folder import ROSTER
    from dida.protocols.security.files import Watched

    def with_keys(_: bytes) -> set[str]:
        return {member.name for member in folder.roster().active().values() if member.role == "server"}

    settings = _watch_settings(folder)
    roster = Watched(folder.path / ROSTER, with_keys)

    def read() -> tuple[list[NodeAddress], set[str]]:
        current, names = settings(), roster.value()
        joined = [NodeAddress(id, address) for id, address in current.on_servers("scheduler") if address.host in names]
        return joined, current.server_list.former - names

    _Follower(reactor, read, lambda servers: follow(*servers)).setServiceParent(service)
    return service


def _machine_folder() -> MachineFolder | None:
    """Return the directory of this node's machine, or None outside a cluster."""
    mine = tls.mine()
    if mine is None:
        return None
    from dida.machine.cluster.folder import MachineFolder

    folder = MachineFolder(mine.folder)
    return folder if folder.read() is not None else None


def _watch_settings(folder: MachineFolder) -> Callable[[], ClusterSettings]:
    from dida.machine.cluster.folder import STATE
    from dida.protocols.security.files import Watched  # a node without TLS loads nothing of that package

    return Watched(folder.path / STATE, lambda _: folder.machine.settings).value


class _Follower(Service, Generic[T]):
    """Calls `follow` with each new value that `read` returns."""

    def __init__(self, reactor: Any, read: Callable[[], T], follow: Callable[[T], None]) -> None:
        self._read = read
        self._follow = follow
        self._followed: T | None = None
        self._timer = LoopingCall(self._look)
        self._timer.clock = reactor

    def startService(self) -> None:
        super().startService()
        self._timer.start(POLL_INTERVAL, now=True)

    def stopService(self) -> None:
        super().stopService()
        if self._timer.running:
            self._timer.stop()

    def _look(self) -> None:
        value = self._read()
        if value != self._followed:
            self._followed = value
            self._follow(value)
