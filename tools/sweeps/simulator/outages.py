"""Outages that take down any server, even one that the quorum needs, and the check that the rest serve if they can.

Other crashes of single nodes spare a majority, and all nodes are back before the verdict. Here some stay away after the
faults have ended. The rest must then serve within a bounded time whenever the rules of membership say that they can.
`can_serve` states those rules itself, without calling the code that it checks.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from random import Random

from dida.protocols.replication.views import View
from dida.storage.replication.base.entries import Complete, Entered
from tools.sweeps.simulator.faults import Faults
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.verdict import answers

AWAY_FOR = (0.1, 1.0, 2.5, 4.0, 100.0)
"""The possible delays in seconds before a server restarts. The longest outlasts the fault phase."""
DRAIN_TIMEOUT = 0.5
"""Seconds that a stopping server waits for another one to take its place."""
MAX_PING_TIMEOUTS = 16
"""The number of ping timeouts, after the start deadline, within which the storage must serve."""


class Outages:
    """Takes down random servers of a group that has disks and uses `majority`, and checks that it recovers."""

    def __init__(self, faults: Faults, rng: Random) -> None:
        self._faults = faults
        self._cluster = faults.cluster
        self._plan = faults.plan
        self._rng = rng
        self.stopping: set[str] = set()
        """The names of the servers that are shutting down for an outage."""
        self._views: dict[str, View] = {}
        self._proven: dict[str, int] = {}
        """For each data folder, the number of the first complete view that included it."""

    def begin(self) -> None:
        self._faults.repeat(self._plan.outage, self._take_one_away)

    def watch(self, node: Node) -> None:
        """Record the data folder of each member of a node's view.

        Nothing is recorded until all members have installed that view.
        """
        context = node.replica.context if node.replica is not None else None
        if context is not None and context.view is not None and context.complete:
            for member in context.view.members:
                self._proven.setdefault(member.folder, context.view.number)

    def left(self, node: Node) -> None:
        """Schedule the restart of a server that has shut down for an outage."""
        self.stopping.remove(node.name)
        self._start_later(node)

    def check_progress(self) -> list[str]:
        """Return a finding if the running servers could serve, but do not. The other faults must have ended."""
        cluster = self._cluster
        for node in cluster.nodes.values():
            if node.replica is None and self._rng.random() < 0.5:
                cluster.start(node)
        running: list[Node] = []
        deadline = 0.0
        while not cluster.run(cluster.now + 1.0, self._is_serving):
            before, running = running, self._running()
            if not self.can_serve(running):
                return []
            if running != before:
                deadline = cluster.now + cluster.config.start_deadline + MAX_PING_TIMEOUTS * cluster.config.ping_timeout
            if cluster.now > deadline:
                return [f"{', '.join(node.name for node in running)} could serve, but do not"]
        self._faults.happened["outages survived"] += len(self._running()) < len(cluster.nodes)
        return []

    def _running(self) -> list[Node]:
        return [node for node in self._cluster.nodes.values() if node.replica and not node.replica.context.leaves]

    def _is_serving(self) -> bool:
        return any(answers(self._cluster, node) for node in self._running())

    # --- the faults -----------------------------------------------------------------------------

    def _take_one_away(self) -> None:
        cluster = self._cluster
        node = self._rng.choice(list(cluster.nodes.values()))
        if node.replica is None or node.replica.context.leaves:
            return
        self._faults.happened["outages"] += 1
        kind = self._rng.random()
        if kind < 0.3:
            self.stopping.add(node.name)
            cluster.stop(node, DRAIN_TIMEOUT)
            return
        cluster.crash(node)
        if kind < 0.6:
            node.lose_power(self._rng)
        elif kind < 0.75 and self._may_lose_disk(node):
            cluster.say(f"{node.name} LOSES its disk")
            self._faults.happened["disks lost"] += 1
            node.lose_disk()
        self._start_later(node)

    def _may_lose_disk(self, node: Node) -> bool:
        """Return True if this node's disk may be destroyed.

        The other nodes must be able to serve without it when they are all running again.
        """
        nodes = self._cluster.nodes.values()
        if not self._plan.cluster or self._plan.resizes or self._plan.lazy:
            return False
        if any(each.folder not in self._proven for each in nodes):
            return False
        return self.can_serve([each for each in nodes if each is not node])

    def _start_later(self, node: Node) -> None:
        cluster = self._cluster
        seconds = self._rng.choice(AWAY_FOR) if self._faults.active else 0.0
        cluster.at(seconds, lambda: cluster.start(node) if node.replica is None else None)

    # --- the rules ------------------------------------------------------------------------------

    def can_serve(self, running: Sequence[Node]) -> bool:
        """Return True if the `running` nodes can form a new view, judging by the disks and by what `watch` has seen.

        They must be a quorum of a view that one of them installed last.
        """
        nodes = self._cluster.nodes.values()
        self._views = {e.view.name: e.view for node in nodes for e in node.disk if isinstance(e, Entered)}
        last = {node.folder: _last_view(node) for node in running}
        views = sorted({view for view in last.values() if view is not None}, key=lambda view: view.rank)
        for view in views:
            voters = {folder for folder, mine in last.items() if mine == view}
            is_complete = any(Complete(view.name) in node.disk for node in running if node.folder in voters)
            if view == views[-1] and self._has_tie_break(view) and not self._plan.lazy:
                voters |= {node.folder for node in running if self._is_witness(node, view)}
            chain = [view] if is_complete else self._back_to_complete(view)
            if chain and all(self._may_change(each, voters) for each in chain):
                return True
        return False

    def _back_to_complete(self, view: View) -> list[View]:
        """Return a view and its predecessors, back to one that all its members are known to have installed.

        Return an empty list if one of the predecessors is not recorded on any disk.
        """
        chain = [view]
        while True:
            parent = self._views.get(view.previous)
            if parent is None:
                return []
            chain.append(parent)
            if len(view.before) == 1:
                return chain
            view = parent

    def _may_change(self, view: View, voters: Collection[str]) -> bool:
        members = [member.folder for member in view.members if member is not view.leaver]
        present = sum(folder in voters for folder in members)
        if 2 * present != len(members) or not self._has_tie_break(view):
            return 2 * present > len(members)
        nodes = self._cluster.nodes.values()
        witnesses = [n for n in nodes if n.folder in voters and n.folder not in members and self._is_witness(n, view)]
        return 2 * (present + len(witnesses)) > len(self._listed(view))

    def _has_tie_break(self, view: View) -> bool:
        is_resizing = view.servers is not None and bool(view.servers.joining or view.servers.leaving)
        return self._plan.cluster and not is_resizing

    def _is_witness(self, node: Node, view: View) -> bool:
        return node.name in self._listed(view) and self._proven.get(node.folder, view.number) < view.number

    def _listed(self, view: View) -> Sequence[str]:
        return view.servers.names if view.servers else [node.name for node in self._cluster.nodes.values()]


def _last_view(node: Node) -> View | None:
    return next((entry.view for entry in reversed(node.disk) if isinstance(entry, Entered)), None)
