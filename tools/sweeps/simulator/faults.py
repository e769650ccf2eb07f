"""The faults in the first phase of a simulation: crashes, pauses, clogged links, partitions, failpoints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random

from dida.protocols.replication.quorums import is_quorum
from dida.protocols.replication.views import votes_of
from tools.sweeps.simulator.links import ONE_WAY
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node, name_of
from tools.sweeps.simulator.plan import NEVER, PROMPT_RESTART_SECONDS, Armed, Plan

CRASH_RESTART_DELAYS = (0.0, 0.03, 0.2, 1.0, 3.0)
"""The possible delays in seconds before a node restarts after it has crashed alone. With 0, it is back at once."""
STOP_RESTART_DELAYS = (0.01, 0.03, 0.2)
"""The possible delays in seconds before a node restarts after a graceful shutdown, unless all nodes shut down."""
DRAIN_TIMEOUT = 100.0
"""The usual limit in seconds on a stopping node's wait for a takeover. It far outlasts a normal fault phase."""
SHORT_DRAIN_TIMEOUT = 15.0
"""The most seconds that a stopping node waits for a takeover that may never come.

No node can take over if the other members are leaving, gone or too few for a majority.
"""
STRANDING_DRAIN_TIMEOUT = 2.0
"""The most seconds that a stopping node waits for a takeover when the only remaining node is paused."""
PAUSED_FOR = (0.1, 0.3, 0.7, 2.0, 3.5)
"""The possible lengths of a node's pause in seconds, some shorter and some longer than its lease."""
FULL_DISK_SECONDS = (0.05, 0.5, 2.0)
"""The possible times in seconds for which a disk stays full."""
SLOW_SYNCS = (0.15, 0.4)
"""The seconds by which a slow disk delays each sync."""
SIDE_CHANGE_FAILPOINTS = ("install.send", "level.answered", "flush.receive")
"""The failpoints in a view change at which a member may move to the other side of a partition.

The first is just before the new view is sent, and the second is before that view is built. The third is where the old
view stops.
"""
MIN_HEARTBEAT_DROP_INTERVAL = 0.5
"""The least seconds between two heartbeats that failpoints drop, in a plan without partitions.

The limit keeps the group whole.
"""
SHORT_CLOG = 0.2
"""The longest clog of links in a plan without partitions, in seconds. It is shorter than the ping timeout."""


class Faults:
    """Injects the plan's faults into one group of storage nodes, at random times.

    Crashes and pauses of single nodes spare the last node that serves.
    """

    def __init__(self, cluster: Cluster, plan: Plan, rng: Random) -> None:
        self.cluster = cluster
        self.plan = plan
        self.rng = rng
        self.active = False
        self.happened: Counter[str] = Counter()
        self.hits: Counter[str] = Counter()
        self._armed: dict[str, list[Armed]] = {}
        self._sides: tuple[list[str], list[str]] = ([], [])
        """The URLs on each side of a partition whose members may change sides."""
        self._silent_until = 0.0
        self._side_changes = 0
        """How many more members may change sides during the current partition."""
        for armed in plan.armed:
            self._armed.setdefault(armed.name, []).append(armed)
        cluster.failpoint = self._failpoint
        self._after_restart: dict[str, Callable[[], None]] = {}
        """For each node that is shutting down, the callback to call once it has restarted."""
        self._halting: dict[str, Node] = {}
        """During a shutdown of all nodes, those that have yet to exit, by name. All restart after the last one."""

    def begin(self) -> None:
        self.active = True
        self.hits.clear()
        plan = self.plan
        for mean, fault in (
            (plan.crash, self._crash_one),
            (plan.pause, self._pause_one),
            (plan.clog, self._clog),
            (plan.cut if plan.partitions else NEVER, self._cut),
            (plan.turn if plan.partitions else NEVER, self._partition_with_side_changes),
            (plan.stop, self._stop),
            (plan.power if plan.disks else NEVER, self._black_out),
            (plan.halt if plan.disks else NEVER, self._halt),
            (plan.full if plan.disks else NEVER, self._fill),
            (plan.slow if plan.disks else NEVER, self._slow_down),
        ):
            if mean < NEVER:
                self.repeat(mean, fault)
        if plan.strand and plan.disks:
            self._strand()

    def end(self) -> None:
        """Stop all faults, and restart the nodes that are down."""
        self.calm_down()
        for node in self.cluster.nodes.values():
            if node.replica is None:
                self.cluster.start(node)

    def calm_down(self) -> None:
        """End all faults, but start no node that is down."""
        if not self.active:
            return
        cluster = self.cluster
        cluster.say("--- no more faults ---")
        self.active = False
        self._halting.clear()
        self._side_changes = 0
        cluster.cut.clear()
        for node in cluster.nodes.values():
            cluster.resume(node)
            cluster.fill(node, False)
            node.slowness = 0.0

    def repeat(self, mean: float, fault: Callable[[], None]) -> None:
        """Cause a fault again and again until the faults end, `mean` seconds apart on average."""

        def strike() -> None:
            if self.active:
                fault()
                self.repeat(mean, fault)

        self.cluster.at(self.rng.expovariate(1 / mean), strike)

    # --- nodes ----------------------------------------------------------------------------------

    def _crash_one(self) -> None:
        self._crash(self._any_node())

    def _pause_one(self) -> None:
        self._pause(self._any_node())

    def _black_out(self) -> None:
        """Crash all nodes at once, except perhaps one. Half of the time, the disks may also lose unsynced entries."""
        self.happened["blackouts"] += 1
        cluster, power = self.cluster, self.rng.random() < 0.5
        lost = self._any_node()
        loses = self.rng.random() < 0.3 and not self.plan.only_blackouts and self._is_copied(lost)
        spared = self._any_node() if self.plan.spare and self.rng.random() < self.plan.spare else None
        if loses and lost is not spared:
            self.happened["disks lost"] += 1
            lost.lose_disk()
        cluster.say(f"--- all nodes die{f' but {spared.name}' if spared is not None else ''} ---")
        self._halting.clear()
        for node in cluster.nodes.values():
            if node is not spared:
                cluster.crash(node)
                if power:
                    node.lose_power(self.rng)
            self._start_later(node)
        if spared is not None and not cluster.cut:
            self._cut_off([spared.url], [url for url in cluster.nodes if url != spared.url])
            cluster.at(self.rng.uniform(0.3, 2.5), self._join)

    def _start_later(self, node: Node) -> None:
        """Schedule a node's restart after all nodes went down. They return in any order, some perhaps much later."""
        seconds = self.rng.choice((0.0, 0.1, 0.5, PROMPT_RESTART_SECONDS)) * self.rng.random()
        if self.plan.away > PROMPT_RESTART_SECONDS and self.rng.random() < 0.5:
            seconds = self.plan.away * self.rng.uniform(0.5, 1.0)
        self.cluster.at(seconds, lambda: self.cluster.start(node) if node.replica is None else None)

    def _is_copied(self, node: Node) -> bool:
        """Return True if the other nodes can continue without this node's disk, even after a power loss."""
        newest = self.cluster.newest_view()
        others = [n for n in self.cluster.nodes.values() if n is not node and newest and newest.life_of(n.folder)]
        return self._dispensable(node) and all(n.has_entered(newest.name) for n in others if newest is not None)

    def _any_node(self) -> Node:
        return self.rng.choice(list(self.cluster.nodes.values()))

    def _crash(self, node: Node) -> bool:
        if node.replica is None or self._halting or not self._dispensable(node):
            return False
        self.happened["crashes"] += 1
        cluster = self.cluster
        cluster.crash(node)
        if self.plan.disks and self.rng.random() < 0.5:
            node.lose_power(self.rng)
        cluster.at(self.rng.choice(CRASH_RESTART_DELAYS), lambda: cluster.start(node) if node.replica is None else None)
        return True

    def _pause(self, node: Node) -> bool:
        if node.replica is None or node.paused or not self._dispensable(node):
            return False
        self.happened["pauses"] += 1
        cluster, epoch, seconds = self.cluster, node.epoch, self.rng.choice(PAUSED_FOR)
        cluster.pause(node)
        cluster.at(seconds, lambda: cluster.resume(node) if node.epoch == epoch else None)
        # Drop no heartbeats for a while: a node removed during its pause gets none, and finds out by sending its own.
        self._silent_until = max(self._silent_until, cluster.now + seconds + 2 * MIN_HEARTBEAT_DROP_INTERVAL)
        return True

    def _fill(self) -> None:
        """Fill the disk of a random node for a while. Repeated calls may fill all disks at once."""
        node = self._any_node()
        self.happened["full disks"] += 1
        self.cluster.fill(node, True)
        self.cluster.at(self.rng.choice(FULL_DISK_SECONDS), lambda: self.cluster.fill(node, False))

    def _slow_down(self) -> None:
        """Toggle the disk of a random node between slow and fast. All disks may be slow at once."""
        node = self._any_node()
        node.slowness = 0.0 if node.slowness else self.rng.choice(SLOW_SYNCS)
        self.happened["slow disks"] += bool(node.slowness)
        self.cluster.say(f"the syncs of {node.name} take {node.slowness} s longer")

    def _dispensable(self, node: Node) -> bool:
        """Return True if the group can keep serving without this node.

        Another member of the newest view must be serving. In majority mode, the other serving members must form a
        quorum.
        """
        newest = self.cluster.newest_view()
        if newest is None:
            return False
        living = [
            n.replica.context
            for n in self.cluster.nodes.values()
            if n is not node
            and n.replica is not None
            and not n.paused
            and n.replica.context.serving
            and not n.replica.context.leaves
            and n.replica.context.view_name == newest.name
        ]
        if not self.plan.majority:
            return bool(living)
        complete = any(context.complete for context in living)
        return is_quorum(votes_of(context.me for context in living), newest.voters(complete))

    # --- planned stops --------------------------------------------------------------------------

    def _stop(self) -> None:
        """Gracefully stop one or several nodes, or begin a rolling restart of all nodes.

        Sometimes a random node also crashes at the same moment. The view then changes before the stopping node has
        handed over much of its state.
        """
        nodes = list(self.cluster.nodes.values())
        self.rng.shuffle(nodes)
        kind = self.rng.random()
        if kind < 0.4:
            self._stop_one(nodes[0])
        elif kind < 0.7:
            for node in nodes[: self.rng.randint(1, max(1, len(nodes) - 1))]:
                self._stop_one(node)
        if kind < 0.3:
            self._crash_one()
        elif kind >= 0.7 and not self._after_restart:
            self.happened["rolling restarts"] += 1
            self._roll(nodes)

    def _stop_one(self, node: Node, then: Callable[[], None] = lambda: None) -> bool:
        """Begin a node's graceful shutdown, and return True if it has begun.

        Nothing happens if the node is down or already stopping, or if no other node would preserve the state. If the
        shutdown completes, the node restarts and `then` is called.
        """
        if node.replica is None or node.replica.context.leaves or not self._stays_without(node):
            return False
        self.happened["stops"] += 1
        self._after_restart[node.name] = then
        self.cluster.stop(node, SHORT_DRAIN_TIMEOUT if self.plan.has_outages else self._drain)
        return True

    def _stays_without(self, node: Node) -> bool:
        """Return True if another node would preserve the group's state if this node stopped.

        In a plan without partitions or pauses, the other node need not be serving yet. It may be about to join, or be
        waiting for more nodes to make a majority.
        """
        if self._dispensable(node):
            return True
        if self._is_majority_of_two and not self.plan.disks:  # it would return without its vote
            return False
        newest = self.cluster.newest_view()
        others = [
            n.replica.context for n in self.cluster.nodes.values() if n is not node and n.replica and not n.paused
        ]
        stay = [c for c in others if not c.leaves and (not self.plan.majority or newest and c.view_name == newest.name)]
        return bool(stay) and not self.plan.partitions and self.plan.pause >= NEVER

    def _halt(self) -> None:
        """Shut down all nodes, at once or one after the other. When the last one has ended, all are started again."""
        nodes = list(self.cluster.nodes.values())
        if self._halting or any(node.replica is None or node.replica.context.leaves for node in nodes):
            return
        self.happened["shutdowns of all"] += 1
        self.rng.shuffle(nodes)
        self._halting = {node.name: node for node in nodes}
        pause, at = self.rng.choice((0.0, 0.2, 1.5, 3.0)), 0.0
        for node in nodes:
            self.cluster.at(at, lambda node=node: self._halt_one(node))  # type: ignore[misc]
            at += pause * self.rng.random()

    def _strand(self) -> None:
        """Leave one node behind: pause it, shut down all other nodes, and then resume it.

        The pause is long enough for the node to be removed from the view. The other nodes restart when the faults end.
        """
        cluster, stranded = self.cluster, self._any_node()
        others = [node for node in cluster.nodes.values() if node is not stranded]

        def stop_others() -> None:
            if self.active:
                self._halting = {node.name: node for node in cluster.nodes.values()}
                for node in others:
                    cluster.stop(node, STRANDING_DRAIN_TIMEOUT)
                resume()

        def resume() -> None:
            if all(node.replica is None for node in others):
                self.happened["stranded nodes"] += 1
                cluster.resume(stranded)
            elif self.active:
                cluster.at(0.1, resume)

        cluster.pause(stranded)
        cluster.at(self.plan.faults / 3, stop_others)

    def _halt_one(self, node: Node) -> None:
        if node.name not in self._halting:
            return
        if self._would_fork(node):
            self.cluster.at(0.1, lambda: self._halt_one(node))
        elif self.plan.links and self.plan.link_fault in ONE_WAY:
            self.cluster.stop(node, SHORT_DRAIN_TIMEOUT)  # its ends hear each other, but their `stop` is not answered
        else:
            self.cluster.stop(node, self._drain)

    def _would_fork(self, node: Node) -> bool:
        """Return True if stopping this node could cause a split brain that the plan forbids.

        The risk comes from another node that is paused or excluded from the view. In `available` mode, a paused node
        cannot tell whether its peers just crashed, or first continued without it. Plans with `strand` test that case,
        and require the loss to be reported.
        """
        newest = self.cluster.newest_view()
        if self.plan.majority or self.plan.forks or newest is None or self._dispensable(node):
            return False
        if node.replica is None or node.replica.context.view_name != newest.name:
            return False
        others = [(n, n.replica.context) for n in self.cluster.nodes.values() if n is not node and n.replica]
        return any(other.paused or (its.view_name != newest.name and not its.leaves) for other, its in others)

    @property
    def _drain(self) -> float:
        """The most seconds that a stopping node waits for another node to take over.

        The wait is shorter if a takeover may be impossible. That applies to two nodes in majority mode, and to plans
        that remove servers.
        """
        return SHORT_DRAIN_TIMEOUT if self._is_majority_of_two or self.plan.resizes else DRAIN_TIMEOUT

    @property
    def _is_majority_of_two(self) -> bool:
        """True if the group has exactly two nodes and is in majority mode.

        Neither node can then change the view alone, or take over from the other.
        """
        return self.plan.majority and len(self.cluster.nodes) == 2

    def left(self, node: Node) -> None:
        """Schedule the restart of a node that has shut down. If all are shutting down, wait for the last one."""
        if node.name in self._halting:
            del self._halting[node.name]
            if not self._halting:
                for each in self.cluster.nodes.values():
                    self._start_later(each)
            return
        then = self._after_restart.pop(node.name, lambda: None)

        def start() -> None:
            if node.replica is None:
                self.cluster.start(node)
            then()

        self.cluster.at(self.rng.choice(STOP_RESTART_DELAYS), start)

    def _roll(self, nodes: list[Node]) -> None:
        if self.active and nodes and not self._stop_one(nodes[0], lambda: self._roll(nodes[1:])):
            self.cluster.at(0.1, lambda: self._roll(nodes))

    # --- links ----------------------------------------------------------------------------------

    def _cut(self) -> None:
        """Partition the network for a while, unless it is already partitioned.

        The partition separates two groups of nodes, isolates one node, or breaks one link. It may block only one
        direction.
        """
        cluster, rng = self.cluster, self.rng
        if cluster.cut:
            return
        urls = list(cluster.nodes)
        rng.shuffle(urls)
        size = 1 if rng.random() < 0.3 else rng.randint(1, max(1, len(urls) - 1))
        others = urls[size:] if rng.random() < 0.8 else urls[size : size + 1]
        one_way = rng.random() < 0.3
        cluster.say(f"CUT {'one way ' if one_way else ''}{_names(urls[:size])} | {_names(others)}")
        self.happened["partitions"] += 1
        self._cut_off(urls[:size], others, one_way)
        cluster.at(rng.uniform(0.3, 2.5), self._join)

    def _cut_off(self, some: list[str], others: list[str], one_way: bool = False) -> None:
        for a in some:
            for b in others:
                self.cluster.cut[(a, b)] = True
                if not one_way:
                    self.cluster.cut[(b, a)] = True

    def _partition_with_side_changes(self) -> None:
        """Partition the nodes into two sides, between which members may move during view changes.

        Nothing happens if the network is already partitioned, or if there is only one node.
        """
        cluster, rng = self.cluster, self.rng
        if cluster.cut or len(cluster.nodes) == 1:
            return
        urls = list(cluster.nodes)
        rng.shuffle(urls)
        size = rng.randint(1, len(urls) - 1)
        self._sides = urls[:size], urls[size:]
        self._side_changes = rng.randint(1, 3)
        self.happened["partitions with turns"] += 1
        self._cut_sides()
        cluster.at(rng.uniform(1.0, 4.0), self._join)

    def _cut_sides(self) -> None:
        one, other = self._sides
        self.cluster.say(f"SIDES {_names(one)} | {_names(other)}")
        self.cluster.cut.clear()
        self._cut_off(one, other)

    def _change_side(self, node: Node) -> None:
        """Move a random peer from this node's side of the partition to the other side, unless the node is alone.

        Messages between the node and that peer are then delayed.
        """
        one, other = self._sides if node.url in self._sides[0] else reversed(self._sides)
        if len(one) > 1:
            self._side_changes -= 1
            self.happened["turns"] += 1
            url = self.rng.choice([url for url in one if url != node.url])
            one.remove(url)
            other.append(url)
            self._cut_sides()

    def _join(self) -> None:
        self._side_changes = 0
        if self.cluster.cut:
            self.cluster.say("the network is whole again")
            self.cluster.cut.clear()

    def _clog(self) -> None:
        """Stop the links of some nodes one by one, and let them work again one by one in another order."""
        cluster, rng = self.cluster, self.rng
        if cluster.cut:
            return
        urls = list(cluster.nodes)
        some = rng.sample(urls, rng.randint(1, max(1, len(urls) - 1)))
        whole = rng.uniform(0.05, SHORT_CLOG) if not self.plan.partitions else rng.uniform(0.1, 2.0)
        self.happened["clogs"] += 1
        stops = sorted(rng.uniform(0, whole / 2) for _ in some)
        goes = sorted(rng.uniform(whole / 2, whole) for _ in some)
        for url, stop, go in zip(some, stops, rng.sample(goes, len(goes)), strict=True):
            cluster.at(stop, lambda url=url: self._stop_links(url))  # type: ignore[misc]
            cluster.at(go, lambda url=url: self._free_links(url))  # type: ignore[misc]

    def _stop_links(self, url: str) -> None:
        if self.active:
            self.cluster.say(f"CLOG {_names([url])}")
            self._cut_off([url], [other for other in self.cluster.nodes if other != url])

    def _free_links(self, url: str) -> None:
        self.cluster.say(f"{_names([url])} is free again")
        for other in self.cluster.nodes:
            self.cluster.cut.pop((url, other), None)
            self.cluster.cut.pop((other, url), None)

    # --- failpoints -----------------------------------------------------------------------------

    def _failpoint(self, name: str, node: Node) -> str | None:
        if not self.active:
            return None
        self.hits[name] += 1
        if self._side_changes and name in SIDE_CHANGE_FAILPOINTS and self.rng.random() < 0.5:
            self._change_side(node)
        action = None
        for armed in self._armed.get(name, ()):
            if armed.at == self.hits[name]:
                action = armed.action
        if action is None and self.plan.odd and self.rng.random() < self.plan.odd:
            action = self.rng.choice(("drop", "duplicate"))
        if action == "duplicate" and name.startswith("forward"):
            action = "drop"  # a node announces that it asks the home again: what is refused once, stays refused
        if action == "drop" and name.startswith("heartbeat") and not self.plan.partitions:
            if self.cluster.now < self._silent_until:
                return None  # two members that both hear nothing of each other would go on apart
            self._silent_until = self.cluster.now + MIN_HEARTBEAT_DROP_INTERVAL
        if action in ("kill", "pause"):
            self.cluster.say(f"{node.name} FAILPOINT {name}: {action}")
            if not (self._crash(node) if action == "kill" else self._pause(node)):
                return None
        if action is not None:
            self.happened[f"failpoints: {action}"] += 1
        return action


def _names(urls: list[str]) -> str:
    return " ".join(map(name_of, urls))
