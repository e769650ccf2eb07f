"""Admins who add and remove servers during the other faults of a simulation, often several at once.

A removed server is never revoked here. It keeps asking to join, with its old disk or an empty one. When the faults
end, all servers are added again, so that the usual verdict covers them.
"""

from __future__ import annotations

from random import Random

from dida.protocols.wire.messages import Ok, Reply
from dida.protocols.wire.servers import ChangeServers, ServerList
from tools.sweeps.simulator.faults import Faults
from tools.sweeps.simulator.node import Node

ASK_EVERY = 0.1
ATTEMPTS = 10
"""The number of times that an admin asks for a change before giving up."""


class Admins:
    """Simulated administrators who add and remove servers.

    Raises AssertionError if nodes report different server lists with the same version.
    """

    def __init__(self, faults: Faults, rng: Random) -> None:
        self._faults = faults
        self._cluster = faults.cluster
        self._rng = rng
        self._nodes = {node.name: node for node in self._cluster.nodes.values()}
        self._addresses = {each.id: each.address for each in self._cluster.named}
        self._newest = ServerList(tuple(self._nodes), tuple(self._nodes))
        self._reported = {self._newest.version: self._newest.names}
        self._copies = dict.fromkeys(self._nodes, self._newest)
        """Each machine's copy of the server list, which may be stale."""
        self._is_shrinking = True
        self._asked = 0

    def begin(self) -> None:
        """Make the nodes the servers of a cluster, and begin to change it if the plan says so."""
        self._cluster.on_start = self._give_copy
        for node in self._nodes.values():
            self._give_copy(node)
        if self._faults.plan.resizes:
            self._change()

    @property
    def is_changing(self) -> bool:
        """True while some node is still adding or removing a server."""
        replicas = [(node.replica, self._cluster.time(node)) for node in self._nodes.values() if node.replica]
        return any(each.context.leaver or each.membership.servers.is_due(now) for each, now in replicas)

    def _give_copy(self, node: Node) -> None:
        if node.replica is not None:
            node.replica.membership.follow(self._copies[node.name], self._addresses.__getitem__)

    def _change(self) -> None:
        names = self._newest.names
        former = sorted(self._newest.former)
        if not self._faults.active:
            self._ask(ChangeServers(add=former[0] if former else ""), 1)
            self._cluster.at(ASK_EVERY, self._change)
            return
        if len(names) == 1 or not former:
            self._is_shrinking = not former
        if former and self._rng.random() < (0.15 if self._is_shrinking else 0.85):
            self._ask(ChangeServers(add=self._rng.choice(former)), ATTEMPTS)
        else:
            self._ask(ChangeServers(remove=self._rng.choice(names)), ATTEMPTS)
        self._cluster.at(self._rng.expovariate(1 / self._faults.plan.resize), self._change)

    def _ask(self, request: ChangeServers, attempts: int) -> None:
        if request.remove and not self._faults.active:
            return
        for url in self._cluster.nodes:
            self._asked += 1
            self._cluster.ask(url, request, ("servers", self._asked))
        if attempts > 1 and not request.is_done_in(self._newest):
            self._cluster.at(ASK_EVERY, lambda: self._ask(request, attempts - 1))

    def on_reply(self, token: object, reply: Reply, node: Node) -> None:
        """Check the committed server list in a node's reply.

        Then give the newest list to that node, and to every server that is joining.
        """
        if not isinstance(reply, Ok):
            return
        servers: ServerList = reply.object["servers"]
        names = self._reported.setdefault(servers.version, servers.names)
        assert names == servers.names, f"{node.name} reports {servers}, but that version had {names}"
        if servers.version > self._newest.version:
            self._on_change(servers)
        for name in (node.name, *self._newest.joining):
            self._copies[name] = self._newest
            self._give_copy(self._nodes[name])

    def _on_change(self, servers: ServerList) -> None:
        self._cluster.say(f"SERVERS {' '.join(servers.names)}")
        removed = sorted(servers.former - self._newest.former)
        self._faults.happened["servers removed" if removed else "servers added"] += 1
        self._faults.happened["clusters of one server"] += len(servers.names) == 1
        self._newest = servers
        for node in (self._nodes[name] for name in removed):
            replica = node.replica
            is_idle = replica is not None and replica.context.view is None and not replica.joining.has_unloaded_state
            if is_idle and self._faults.active and self._rng.random() < 0.5:
                self._cluster.crash(node)
                node.lose_disk()
                self._cluster.start(node)
