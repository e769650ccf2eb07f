"""Gives storage nodes a few seconds to reconnect after a network partition is healed, before the session exits.

That lets them save and report the updates that they discard.
"""

from __future__ import annotations

from attrs import frozen
from twisted.internet.task import deferLater

from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.line_work import all_of
from dida.console.puppetmaster.nodes import READY, Node
from dida.errors import DidaError
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Status

RECONNECT_WAIT_SECONDS = 5.0
POLL_INTERVAL = 0.1


@frozen
class _Report:
    """Part of a storage node's status: which peers it considers alive, and whether it has discarded updates."""

    id: str
    alive: tuple[str, ...] = ()
    group: int = 1
    discarded: int = 0
    problems: tuple[str, ...] = ()


async def await_reunion(cluster: Cluster) -> list[str]:
    """Wait briefly until the running storage nodes of each group see each other alive. Return notes for the user."""
    nodes = [node for node in cluster.nodes.named("storage") if node.state == READY]
    until = cluster.reactor.seconds() + RECONNECT_WAIT_SECONDS
    while True:
        reports = [each for each in await all_of(_report_of(cluster, node) for node in nodes) if each is not None]
        notes = [f"{each.id}: {text}" for each in reports if each.discarded for text in each.problems]
        if all(one.id in other.alive for one in reports for other in reports if one.group == other.group):
            return notes
        if cluster.reactor.seconds() >= until:
            return [*notes, "the storage nodes do not serve together yet, and may discard updates when they do"]
        await deferLater(cluster.reactor, POLL_INTERVAL)


async def _report_of(cluster: Cluster, node: Node) -> _Report | None:
    try:
        reply = await cluster.calls.tell(node, Status(deadline=RECONNECT_WAIT_SECONDS))
        return grammar.structure(reply.object, _Report)
    except DidaError:
        return None
