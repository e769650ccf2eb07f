"""Announces a scheduler's address to its storage nodes and workers, so that they can refer clients to it."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from dida.base.addresses import NodeAddress
from dida.protocols.line_client import ReconnectingClient, ignored
from dida.protocols.wire.chains import HOP_TIMEOUT
from dida.protocols.wire.messages import Reply, SchedulerAt

ANNOUNCE_EVERY = 2.0
"""Seconds between two announcements to the same node."""


class Presence:
    """Periodically announces the scheduler `me` on each of the connections that `links` returns."""

    def __init__(
        self,
        me: NodeAddress,
        links: Callable[[], Iterable[ReconnectingClient]],
        on_reply: Callable[[Reply], None] = lambda reply: None,
        on_link_reply: Callable[[ReconnectingClient, Reply], None] = lambda link, reply: None,
    ) -> None:
        self._on_reply = on_reply
        self._on_link_reply = on_link_reply
        self._announcement = SchedulerAt(me.id, str(me.address))
        self._links = links
        self._announced: dict[str, float] = {}
        """Maps each node's address to the time of the last announcement to it."""

    def tick(self, now: float) -> None:
        """Announce the scheduler to new nodes, and to the nodes whose next announcement is due."""
        links = {link.address: link for link in self._links()}
        self._announced = {address: when for address, when in self._announced.items() if address in links}
        for address, link in links.items():
            if now >= self._announced.get(address, now - ANNOUNCE_EVERY) + ANNOUNCE_EVERY:
                self._announced[address] = now
                link.ask(self._announcement, HOP_TIMEOUT).addCallbacks(self._answered, ignored, (link,))

    def _answered(self, reply: Reply, link: ReconnectingClient) -> None:
        self._on_reply(reply)
        self._on_link_reply(link, reply)
