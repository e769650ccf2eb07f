"""A pool of client connections (links) to nodes, opened on demand and dropped when they fail or are too many."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred

from dida.protocols.connections.tls import peer_of
from dida.protocols.line_client import LinkListener, LinkRecorder, ReconnectingClient, Taker
from dida.protocols.partitions.barrier import Barrier
from dida.protocols.wire.messages import Reply, Request

MAX_LINKS = 256
"""The most links in a pool. Beyond that, the least recently used one is closed."""


class ConnectionPool(LinkListener):
    """Caches one link for each address.

    A link that cannot connect or loses its connection is dropped, and the next request opens a new one.
    """

    def __init__(
        self, reactor: Any, max_sent: int = 0, recorder: LinkRecorder | None = None, barrier: Barrier | None = None
    ) -> None:
        """Create an empty pool. `max_sent`, `recorder` and `barrier` are passed to each `ReconnectingClient`."""
        self.on_failure: Callable[[ReconnectingClient], None] = lambda link: None
        """Called with a link when it loses its connection or cannot connect, or when one of its requests times out."""
        self._reactor = reactor
        self._recorder = recorder
        self._barrier = barrier
        self._max_sent = max_sent
        self._links: dict[tuple[str, int], ReconnectingClient] = {}

    def ask(self, host: str, port: int, request: Request, timeout: float) -> Deferred[Reply]:
        """Send a request to the node at that address and return its reply, as `ReconnectingClient.ask`."""
        return self._link((host, port)).ask(request, timeout)

    def send(self, host: str, port: int, request: Request, timeout: float, take: Taker) -> None:
        """Send a request to the node at that address, and pass the outcome to `take`, as `LineClient.send` does."""
        self._link((host, port)).send(request, timeout, take)

    def kind_at(self, host: str, port: int) -> str | None:
        """Return the kind of node at an address, according to its certificate.

        Return None if the pool has no TLS connection to that address.
        """
        link = self._links.get((host, port))
        identity = peer_of(link.client.transport)[0] if link is not None and link.client is not None else None
        return identity.kind if identity is not None else None

    def forget_refusal(self, host: str, port: int) -> None:
        """Keep a `forbidden` out of the node's status, because it was meant for a forwarded request's client."""
        self._link((host, port)).forget_refusal()

    def stop(self) -> None:
        """Close all links."""
        for link in self._links.values():
            link.stop()
        self._links.clear()

    def _link(self, address: tuple[str, int]) -> ReconnectingClient:
        link = self._links.pop(address, None)
        if link is None:
            link = ReconnectingClient(
                self._reactor, *address, self, max_sent=self._max_sent, recorder=self._recorder, barrier=self._barrier
            )
            if len(self._links) >= MAX_LINKS:
                self._links.pop(next(iter(self._links))).stop()
        self._links[address] = link  # the most recently used one is the last
        return link

    def on_down(self, link: ReconnectingClient, broken: bool) -> None:
        self._reactor.callLater(0, self._drop, link)
        self.on_failure(link)

    def on_timeout(self, link: ReconnectingClient) -> None:
        self.on_failure(link)

    def _drop(self, link: ReconnectingClient) -> None:
        """Remove and stop a link whose connection broke or was refused.

        There is no reason to reconnect until the next request.
        """
        address = link.host, link.port
        if self._links.get(address) is link and link.client is None:
            del self._links[address]
            link.stop()
