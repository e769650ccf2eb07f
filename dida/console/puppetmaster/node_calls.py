"""Sends the puppetmaster's requests to nodes.

A request goes through the PCS (process creation service) that started the node. If no PCS is known, it goes directly to
the node.
"""

from __future__ import annotations

from typing import Any

from attrs import field, frozen

from dida.base.addresses import HERE
from dida.base.versions import Version
from dida.console.puppetmaster.nodes import Node
from dida.console.puppetmaster.refusals import no_records
from dida.console.tables import Records
from dida.errors import DidaError, Unreachable, UserError
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.line_server import GRACE
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Crash, ListRecords, Ok, Ping, Request

FINAL_REQUEST_TIMEOUT_SECONDS = 1.0
"""The timeout in seconds for a final request to a node: to crash itself, or to leave debug mode at shutdown."""


@frozen
class _ListObject:
    """The JSON body of a `list` reply: one page of records."""

    records: dict[str, list[tuple[Version, str]]] = field(factory=dict)
    next: str | None = None


class NodeCalls:
    """Sends requests to the nodes of a cluster."""

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self._links: dict[str, ReconnectingClient] = {}
        """Direct connections by node id, for nodes that were found running without a known PCS."""

    async def tell(self, node: Node, request: Request) -> Ok:
        """Send a request to a node, and return its `ok` reply. Raises DidaError for any other outcome."""
        if node.pcs is None and not node.taken_up:
            raise UserError(f"{node.id} was never started: {node.problem}")
        if node.paused:
            raise UserError(f"paused: use resume {node.id}")
        if node.pcs is None:
            return await self._link(node).ask_ok(request, request.deadline + 2 * GRACE)
        return await node.pcs.tell(node.id, request)

    def _link(self, node: Node) -> ReconnectingClient:
        if node.id not in self._links:
            self._links[node.id] = ReconnectingClient(self.reactor, node.address.host, node.address.port)
        return self._links[node.id]

    async def records(self, node: Node, seconds: float) -> Records:
        """Return all records of a storage node. `seconds` is the deadline for each page."""
        if node.role != "storage":
            raise no_records(node.id, node.role)
        records: dict[str, list[tuple[Version, str]]] = {}
        start: str | None = ""
        while start is not None:
            reply = await self.tell(node, ListRecords(from_=start, deadline=seconds))
            page = grammar.structure(reply.object, _ListObject)
            records.update(page.records)
            start = page.next
        return records

    async def seen_from(self, node: Node) -> str:
        """Return the host address under which a node can reach this machine."""
        if node.pcs is not None:
            return node.pcs.seen_from
        await self.tell(node, Ping())
        return self._link(node).local_host or HERE

    async def crash_itself(self, node: Node) -> None:
        """Ask a node without a known PCS to kill itself."""
        try:
            await self._link(node).ask(Crash(), FINAL_REQUEST_TIMEOUT_SECONDS)
        except Unreachable:
            raise
        except DidaError:
            pass  # it ended before it could answer

    async def close(self) -> None:
        """Close all connections."""
        for link in self._links.values():
            await link.stop()
