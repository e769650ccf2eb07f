"""Links between storage nodes that break during the other faults, and stay broken when those have ended.

If enough nodes still reach each other, they must then serve every kind of request, and their view must settle. Under
`available`, some members are then away for longer than the start deadline, which must lose nothing. Only after that are
the links repaired, so that the verdict can compare all replicas.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from random import Random

from dida.protocols.replication.quorums import is_quorum
from dida.protocols.replication.views import votes_of
from dida.storage.replication.records.store import Store
from tools.sweeps.simulator.faults import DRAIN_TIMEOUT, Faults
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.outages import Outages
from tools.sweeps.simulator.probes import ROUND, Probes
from tools.sweeps.simulator.undisputed import has_one_view
from tools.sweeps.simulator.verdict import answers

MAX_PING_TIMEOUTS = 30
"""The number of ping timeouts, after the start deadline, within which the storage must serve in a stable view."""
ROUNDING_SECONDS = 1e-6
"""Lets a round begin exactly at the deadline, since only that one shows whether a view had settled by then."""
SETTLED_ROUNDS = 2
"""How many consecutive rounds of probe requests must be served without a view change."""
BROKEN_FOR = (0.1, 1.0, 2.5, 3.5)
"""The possible times in seconds for which a flapping link stays broken."""
WORKING_FOR = (0.02, 0.2, 1.0)
"""The possible times in seconds for which a flapping link works before it breaks again."""


class LastingLinks:
    """Breaks links between the storage nodes of one group, and checks that the group still serves.

    In a plan without broken links or partitions, it checks that no node reports a broken link.
    """

    def __init__(self, faults: Faults, outages: Outages, rng: Random) -> None:
        self.probes = Probes(faults.cluster)
        self._faults = faults
        self._outages = outages
        self._cluster = faults.cluster
        self._plan = faults.plan
        self._rng = rng
        self._links: list[tuple[Node, Node]] = []
        self._safe_keys: list[str] = []
        """The keys that were written, and gossiped, while the settled view was the only one."""

    def begin(self) -> None:
        """Choose the links, and the time at which they break."""
        nodes, rng = list(self._cluster.nodes.values()), self._rng
        if len(nodes) > 2 and rng.random() < 0.5:
            del nodes[0]  # a member that the leader does not hear is simply removed
        for _ in range(self._plan.links if len(nodes) > 1 else 0):
            one, other = rng.sample(nodes, 2)
            self._links.append((one, other))
        self._cluster.at(rng.uniform(0.0, self._plan.faults / 2), self._break)

    def _break(self) -> None:
        self._faults.happened["broken links"] += len(self._links)
        for one, other in self._links:
            self._cluster.damage(self._plan.link_fault, one, other)
        if self._plan.flapping:
            self._cluster.at(self._rng.choice(BROKEN_FOR), self._work_briefly)

    def _work_briefly(self) -> None:
        if self._faults.active:
            self._cluster.say("the links WORK for a moment")
            self._cluster.links.heal()
            self._cluster.at(self._rng.choice(WORKING_FOR), self._break)

    def watch(self, node: Node) -> None:
        """Raise AssertionError if the node reports a broken link in a plan without broken links or partitions.

        Also note in the statistics whether it has excluded a member because of a broken link.
        """
        if node.replica is None:
            return
        if node.replica.context.cut_off:
            self._faults.happened["seeds with the rule for links"] = 1
        if not (self._plan.partitions or self._plan.links or self._plan.spare):
            assert not node.replica.context.cut_off, f"{node.name} leaves a member out, though no link is broken"
            assert not node.replica.detection.reach.broken, f"{node.name} reports a link that is not broken"

    def check_progress(self) -> list[str]:
        """Probe the storage, repair the links, and return a finding if it could have served but did not.

        All nodes must be running. While only stopping nodes could serve, the time limit does not run, but they must
        stop within `DRAIN_TIMEOUT`.
        """
        cluster = self._cluster
        cluster.run(cluster.now + max(WORKING_FOR))
        allowed_seconds = cluster.config.start_deadline + MAX_PING_TIMEOUTS * cluster.config.ping_timeout
        deadline = cluster.now + allowed_seconds
        stopped_by = cluster.now + DRAIN_TIMEOUT
        good_rounds = 0
        while good_rounds < SETTLED_ROUNDS and (good_rounds or cluster.now <= deadline + ROUNDING_SECONDS):
            if cluster.now < stopped_by and self._is_held_up_by_stops():
                deadline = cluster.now + ROUND + allowed_seconds
            views, written = len(cluster.views), len(self.probes.acknowledged)
            is_served = self.probes.round()
            good_rounds = good_rounds + 1 if is_served and len(cluster.views) == views else 0

        wrong = []
        if good_rounds:
            self._faults.happened["lasting links survived"] += 1
            self._take_members_away(self.probes.acknowledged[written:])
        elif self._can_serve():
            wrong.append("enough nodes reach each other, but they do not serve in a settled view")
        cluster.say("--- the links are repaired ---")
        cluster.links.heal()
        return wrong

    def _take_members_away(self, keys: list[str]) -> None:
        """Isolate a node that is excluded from the view, by crashing the members that it can reach.

        Writes continue meanwhile. The members restart after the excluded node has had time to start a view of its own.
        `keys` are recent writes that must survive.

        Nothing happens in majority mode, or if there are several views. Nor does it if no node is excluded, or if the
        excluded node reaches every member.
        """
        cluster = self._cluster
        members = [node for node in cluster.nodes.values() if answers(cluster, node)]
        outsiders = [node for node in cluster.nodes.values() if node not in members]
        if self._plan.majority or not outsiders or not has_one_view(cluster):
            return
        outsider = self._rng.choice(outsiders)
        reached = [node for node in members if cluster.links.are_connected((node.url, outsider.url))]
        if reached == members:
            return

        self._faults.happened["outsiders left alone"] += 1
        self._safe_keys = keys
        for node in reached:
            cluster.crash(node)
        returns_at = cluster.now + cluster.config.start_deadline + 2 * ROUND
        while cluster.now < returns_at:
            self.probes.round()
        for node in reached:
            cluster.start(node)

    def judge(self, store: Store) -> list[str]:
        """Return an error message if the final store lacks a write that had to survive.

        These writes were acknowledged just before `_take_members_away` crashed some members.
        """
        lost = [key for key in self._safe_keys if store.newest(key) is None]
        return [f"written while only one view served, and gone: {', '.join(lost)}"] if lost else []

    def _can_serve(self) -> bool:
        """Return True if the membership rules allow some fully connected set of nodes to serve."""
        return not self._plan.majority or bool(self._groups_that_may_serve())

    def _is_held_up_by_stops(self) -> bool:
        """Return True if all the nodes that the membership rules allow to serve are stopping.

        A stopping node refuses clients. It still votes and takes forwarded requests, so one other node is enough.
        """
        nodes = {node for group in self._groups_that_may_serve() for node in group}
        return bool(nodes) and all(node.replica is not None and node.replica.context.leaves for node in nodes)

    def _groups_that_may_serve(self) -> list[Sequence[Node]]:
        """Return the fully connected sets of running nodes. Under `majority`, return only those that are a quorum."""
        nodes = [node for node in self._cluster.nodes.values() if node.replica is not None]
        groups = (group for size in range(len(nodes), 0, -1) for group in combinations(nodes, size))
        connected = (group for group in groups if self._cluster.links.are_connected(node.url for node in group))
        return [group for group in connected if not self._plan.majority or self._is_quorum(group)]

    def _is_quorum(self, group: Sequence[Node]) -> bool:
        if self._plan.disks:
            return self._outages.can_serve(group)
        view = self._cluster.newest_view()
        if view is None:
            return False
        contexts = [node.replica.context for node in group if node.replica is not None]
        members = [context for context in contexts if context.view_name == view.name]
        voters = view.voters(any(context.complete for context in members))
        return is_quorum(votes_of(context.me for context in members), voters)
