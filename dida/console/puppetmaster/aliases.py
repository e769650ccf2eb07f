"""Checks that no node is known by a second address, through which messages could bypass a simulated network cut."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dida.base.addresses import Address
from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.line_work import all_of
from dida.console.puppetmaster.nodes import READY, Node
from dida.errors import DidaError, UserError
from dida.process.slowdown import stretched
from dida.protocols.partitions.barrier import place_of
from dida.protocols.partitions.reachability import Witness, node_in
from dida.protocols.wire import grammar
from dida.protocols.wire.cuts import Links
from dida.protocols.wire.messages import Ok, Reply, Request, System
from dida.protocols.wire.reach import TryReach
from dida.protocols.wire.whole import KnownNodes

REPLY_TIME = 5.0


async def refuse_aliases(
    cluster: Cluster, opposite: Mapping[Node, Sequence[Node]], links: Mapping[Node, Links]
) -> None:
    """Raise UserError if a node could reach the other side of a network cut through a second address.

    This checks the addresses that each node has, and those that a scheduler may give it later. A check that gets no
    reply counts as passed.
    """
    # Schedulers pass addresses on to the workers.
    schedulers = [node for node in cluster.nodes.named("scheduler") if node.state == READY and not node.paused]
    await all_of(_check_directory(cluster, node, list(opposite)) for node in dict.fromkeys([*opposite, *schedulers]))
    await all_of(_check_links(cluster, node, others, links[node]) for node, others in opposite.items())


async def _check_directory(cluster: Cluster, node: Node, ends: Sequence[Node]) -> None:
    reply = await _ask(cluster, node, System())
    if not isinstance(reply, Ok):
        return
    known = grammar.structure(reply.object, KnownNodes)
    for member in known.storage:
        _check_address(node, member.id, member.url, ends)
    for other in (*known.schedulers, *known.workers):
        _check_address(node, other.id, other.url, ends)


async def _check_links(cluster: Cluster, node: Node, others: Sequence[Node], links: Links) -> None:
    """Raise UserError if `node` connects to one of `others` at an unexpected address.

    Some addresses come without a node id, such as a worker's `--scheduler`. So `node` is asked to find out who answers
    at each unknown address.
    """
    places = {place_of(each.address) for each in cluster.nodes}
    for url in links.urls:
        if place_of(Address.parse(url)) in places:
            continue
        if found := node_in(await _ask(cluster, node, TryReach(url))):
            _check_address(node, found.id, url, others)


def _check_address(node: Node, id: str, url: str, ends: Sequence[Node]) -> None:
    for end in ends:
        if end.id == id and place_of(end.address) != place_of(Address.parse(url)):
            difference = f"{node.id} knows {id} as {url}, and this console as {end.address}"
            raise UserError(f"{difference}: use the same address everywhere")


async def _ask(cluster: Cluster, node: Node, request: Request) -> Reply | DidaError:
    return await Witness(cluster.reactor).ask(node.address, request, stretched(REPLY_TIME))
