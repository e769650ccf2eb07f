"""Tells a node of a cluster when its machine's list of servers changes.

The list is in the directory of the node's certificates, where `dida up` keeps it up to date. A node's command line has
only the servers of the time when it was first started.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from twisted.application.internet import TimerService
from twisted.application.service import MultiService

from dida.protocols import tls

if TYPE_CHECKING:
    from dida.wire.cluster import ClusterSettings

INTERVAL = 0.25
"""Seconds between two looks at the file."""
S = TypeVar("S", bound=MultiService)


def following_servers(service: S, reactor: Any, follow: Callable[[ClusterSettings], None]) -> S:
    """Return the service. In a cluster, it calls `follow` as it starts, and after each change of the list."""
    mine = tls.mine()
    if mine is None:
        return service
    from dida.security.files import Watched  # a node without TLS loads nothing of that package
    from dida.security.machine import STATE, MachineFolder

    folder = MachineFolder(mine.folder)
    if folder.read() is None:
        return service
    file = Watched(folder.path / STATE, lambda _: folder.machine.settings)
    followed = None

    def look() -> None:
        nonlocal followed
        settings = file.value()
        if settings.server_list != followed:
            followed = settings.server_list
            follow(settings)

    timer = TimerService(INTERVAL, look)
    timer.clock = reactor
    timer.setServiceParent(service)
    return service
