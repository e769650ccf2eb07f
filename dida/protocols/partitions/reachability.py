"""Tests on a new connection whether an address is reachable, for this node or as a *witness* for another.

See `dida.base.link_outage`.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict
from twisted.internet.defer import Deferred

from dida.base.addresses import Address
from dida.base.link_outage import WITNESS_TIMEOUT
from dida.errors import BadRequest, DidaError, Unavailable, UserError
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.partitions.barrier import Barrier
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.messages import No, Ok, Reply, Request, Status
from dida.protocols.wire.reach import Reached, TryReach

MAX_TRIES = 16
"""While this many probe connections are open, a node refuses to probe an address for another node."""


class Witness:
    """Probes whether addresses are reachable, with a new connection for each probe.

    An existing connection could be slow to answer. It may have queued requests, or be waiting for a TCP retransmission
    after an outage.
    """

    def __init__(self, reactor: Any, barrier: Barrier | None = None) -> None:
        self._barrier = barrier
        self._reactor = reactor
        self._links: set[ReconnectingClient] = set()

    def stop(self) -> None:
        """Close the connections."""
        for link in list(self._links):
            link.stop()

    def ask(self, to: Address, request: Request, timeout: float) -> Deferred[Reply | DidaError]:
        """Send a request on a new connection. The Deferred fires with the reply, or with a DidaError as its value."""
        link = ReconnectingClient(self._reactor, to.host, to.port, barrier=self._barrier)
        outcome: Deferred[Reply | DidaError] = Deferred()

        def take(came: Reply | DidaError) -> None:
            self._links.remove(link)
            link.stop()
            outcome.callback(came)

        self._links.add(link)
        link.send(request, timeout, take)
        return outcome

    def answer(self, request: TryReach) -> Deferred[Reply]:
        """Answer `reach`: probe an address, and reply with the node that answers there, or with `no`.

        Raises BadRequest for an invalid address, and Unavailable if too many probes are under way.
        """
        try:
            address = Address.parse(request.url)
        except UserError as problem:
            raise BadRequest(str(problem)) from None
        if len(self._links) >= MAX_TRIES:
            raise Unavailable("this node is trying too many addresses: ask another one")
        return self.ask(address, Status(), WITNESS_TIMEOUT).addCallback(_testimony)


def node_in(came: Reply | DidaError) -> Reached | None:
    """Return the node that a reply to `status` or `reach` names, if any."""
    if not isinstance(came, Ok):
        return None
    try:
        return structure(came.object, Reached)
    except BadRequest:
        return None


def _testimony(status: Reply | DidaError) -> Reply:
    node = node_in(status)
    return No() if node is None else Ok((), asdict(node))
