"""What a node knows of the whole system: its reply to `system`.

No node knows all. A storage node knows the storage, and the schedulers that use it; a scheduler knows its storage nodes
and workers. A client that has the address of any node asks it, then the nodes that it names, and joins the replies.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from dida.base.addresses import NodeAddress, StorageAddress
from dida.protocols.wire.messages import Member, Ok
from dida.protocols.wire.servers import ServerList

MAX_SCHEDULERS = 10
"""The most schedulers that a node knows."""
SCHEDULER_EXPIRY_SECONDS = 30.0
"""The seconds after which a node forgets a scheduler that has stopped sending its address."""


class KnownNode(Struct, frozen=True):
    """A node other than a storage node."""

    id: str
    url: str


class KnownNodes(Struct, frozen=True):
    """The reply to `system`."""

    storage: tuple[Member, ...] = ()
    schedulers: tuple[KnownNode, ...] = ()
    workers: tuple[KnownNode, ...] = ()
    pcs: tuple[KnownNode, ...] = ()
    http: tuple[KnownNode, ...] = ()
    servers: ServerList | None = None
    """The list of servers, if the reply is from a PCS of a cluster."""


def whole(
    storage: Iterable[StorageAddress] = (),
    schedulers: Iterable[NodeAddress] = (),
    workers: Iterable[NodeAddress] = (),
    pcs: Iterable[NodeAddress] = (),
    http: Iterable[NodeAddress] = (),
) -> Ok:
    """Return a reply to `system` that lists the given nodes."""
    return Ok(
        (),
        {
            "storage": [{"replica": each.replica, "id": each.id, "url": str(each.address)} for each in storage],
            "schedulers": _listed(schedulers),
            "workers": _listed(workers),
            "pcs": _listed(pcs),
            "http": _listed(http),
        },
    )


def _listed(nodes: Iterable[NodeAddress]) -> list[dict[str, str]]:
    return [{"id": each.id, "url": str(each.address)} for each in nodes]


class Schedulers:
    """The schedulers that use a node: they send their addresses every few seconds."""

    def __init__(self) -> None:
        self._seen_at: dict[NodeAddress, float] = {}

    def note(self, scheduler: NodeAddress, now: float) -> None:
        """Record that a scheduler has sent its address at the time `now`."""
        self._seen_at.pop(scheduler, None)
        self._seen_at[scheduler] = now
        if len(self._seen_at) > MAX_SCHEDULERS:
            del self._seen_at[next(iter(self._seen_at))]

    def living(self, now: float) -> list[NodeAddress]:
        """Return the schedulers that have sent their addresses recently."""
        self._seen_at = {each: when for each, when in self._seen_at.items() if now - when <= SCHEDULER_EXPIRY_SECONDS}
        return list(self._seen_at)
