"""Asks the storage nodes to add a server to the cluster's list of servers, or to remove one.

The rules are in `dida.storage.replication.views.servers`.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import DeferredList
from twisted.internet.task import deferLater

from dida.errors import BAD_REQUEST, BadRequest, Unavailable
from dida.machine.cluster.folder import MachineFolder
from dida.protocols.connections.link_pool import ConnectionPool
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.servers import CHANGE_TIMEOUT, ChangeServers, ServerList

ASK_TIMEOUT = 1.0
"""The initial timeout for a storage node's reply, in seconds. While none answers, it doubles to `MAX_ASK_TIMEOUT`."""
MAX_ASK_TIMEOUT = 4.0
RETRY_PAUSE_SECONDS = 0.1
NO_MAJORITY = (
    "the servers cannot change while no majority of them is serving: start the others and repeat this command,"
    " or run dida recover if they are lost for good"
)


async def change_servers(reactor: Any, folder: MachineFolder, request: ChangeServers) -> None:
    """Add or remove a server, and wait until the change is committed and this machine has the new list.

    Raises BadRequest if the change is refused. Raises Unavailable after `CHANGE_TIMEOUT`, although the change may still
    be pending then.
    """
    request = replace(request, deadline=ASK_TIMEOUT)
    ends = reactor.seconds() + CHANGE_TIMEOUT
    pool = ConnectionPool(reactor)
    try:
        while True:
            servers = await _ask_storage(pool, folder, request)
            if servers is not None:
                folder.learn(servers)
                if request.is_done_in(servers):
                    return
            else:
                request = replace(request, deadline=min(2 * request.deadline, MAX_ASK_TIMEOUT))
            if reactor.seconds() >= ends:
                break
            await deferLater(reactor, RETRY_PAUSE_SECONDS)
    finally:
        pool.stop()
    if servers is None:
        raise Unavailable(NO_MAJORITY)
    what = f"the removal of {servers.leaving}" if servers.leaving else "the change"
    advice = "see dida status, and repeat this command"
    raise Unavailable(f"the storage has not finished {what} yet: {advice}", object={"pending": True})


async def _ask_storage(pool: ConnectionPool, folder: MachineFolder, request: ChangeServers) -> ServerList | None:
    """Return the newest list that a storage node reports, or None if none is serving."""
    nodes = [address for _, address in folder.machine.settings.on_servers("storage")]
    asked = [pool.ask(each.host, each.port, request, request.deadline) for each in nodes]
    lists = []
    for _, reply in await DeferredList(asked, consumeErrors=True):
        if isinstance(reply, Error) and reply.code == BAD_REQUEST:
            raise BadRequest(*reply.words)
        if isinstance(reply, Ok):
            lists.append(structure(reply.object["servers"], ServerList))
    return max(lists, key=lambda each: (each.version, each.leaving), default=None)
