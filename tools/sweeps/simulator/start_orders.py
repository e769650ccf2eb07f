"""Storage nodes that start, stop, crash and are partitioned in a random order, under `available`.

Each node may list only some of the others, and may have a disk. A scheduler's heartbeats may reach every side. In the
end all nodes run, and they must be one group, unless both sides report that they refuse each other.

Clients usually write only to a node that has every earlier update, so the other sides have nothing of their own.
Normally no update may then be lost, and no loss reported. Otherwise there are several histories, and a loss must be
reported. In every case, a node must save an update before it drops the last copy.

Updates that only diskless nodes had may be lost when those nodes end.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations
from random import Random
from typing import Any

from dida.protocols.replication.keys import stored_key
from dida.protocols.wire.messages import Create, Delete, LedgerCommit, Ok, Reply, Request, Write
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Copied
from dida.storage.replication.replica import Replica
from tools.sweeps.simulator.last_copies import updates_of
from tools.sweeps.simulator.network import Cluster, Network, digest
from tools.sweeps.simulator.node import Node

CONFIG = Config(ping_interval=0.2, ping_timeout=0.5, start_deadline=2.0, older_deadline=600.0)
PAUSES = (0.0, 0.05, 0.5, 1.5, 3.5, 3.5)
"""The possible delays in seconds between two random actions. The longest exceed the start deadline."""
HEARTBEAT_INTERVAL = 0.7
SETTLE_WITHIN = 30.0
"""The seconds within which the nodes must agree once all are running. It is far below `Config.older_deadline`."""


class StartOrders:
    """Runs a random sequence of starts, stops, writes and partitions on a separate cluster, and checks the result."""

    def __init__(self, seed: int, steps: int, trace: Callable[[str], None] | None = None) -> None:
        self._rng = rng = Random(f"{seed} start orders")
        self._steps = steps
        network = Network(sync=rng.choice([0.001, 0.02]), late=rng.choice([0.0, 0.005]), wire=rng.random() < 0.2)
        self.cluster = Cluster(rng, rng.randint(2, 4), CONFIG, network)
        self.cluster.trace = trace
        self.cluster.on_reply = self._on_reply
        self.cluster.disks = True
        self._nodes = list(self.cluster.nodes.values())

        share_with_disks = rng.choice([0.0, 0.5, 1.0, 1.0])
        for node in self._nodes:
            node.is_diskless = rng.random() >= share_with_disks
        self._has_scheduler = rng.random() < 0.5
        self._writes_anywhere = rng.random() < 0.25

        self._acknowledged: dict[str, str | None] = {}
        """The value that each stored key must have, or None if it was deleted."""
        self._latest: dict[str, str | None] = {}
        """The last acknowledged value of each key, even if it may have been lost with a diskless node."""
        self._replies: dict[int, Reply] = {}
        self._requests = 0
        self._may_discard = False
        """True once two sides may have diverged, so that discarding updates is allowed."""
        self._is_ending = False

    def run(self) -> list[str]:
        """Run the sequence, start all nodes, and return a message for each violated guarantee."""
        if self._has_scheduler:
            self._send_heartbeats()
        # Disks that begin apart refuse each other, which would end most orders at once.
        if not all(node.is_diskless for node in self._nodes) and self._rng.random() < 0.85:
            self._start_all()
            self._wait(SETTLE_WITHIN, self._is_one_group)
        if self._rng.random() < 0.6:
            self._draw_member_lists()

        steps = (self._start_one, self._end_one, self._end_all, self._write, self._toggle_partition)
        for step in self._rng.choices(steps, (5, 2, 1, 4, 1), k=self._steps):
            step()
            self._wait(self._rng.choice(PAUSES))

        self.cluster.cut.clear()
        self._start_all(PAUSES)
        self._is_ending = True
        self._wait(HEARTBEAT_INTERVAL)
        if self._wait(SETTLE_WITHIN, self._is_one_group):
            return self._judge_records() + self._judge_last_copies()
        return self._judge_split() + self._judge_last_copies()

    def _wait(self, seconds: float, done: Callable[[], bool] = lambda: False) -> bool:
        return self.cluster.run(self.cluster.now + seconds, done)

    # --- steps ----------------------------------------------------------------------------------

    def _draw_member_lists(self) -> None:
        """Give each node a random, minimal `--storage` list of peers.

        The lists form a spanning tree. For each edge, only one of the two nodes lists the other.
        """
        order = self._rng.sample(self._nodes, len(self._nodes))
        known: dict[Node, set[int]] = {node: set() for node in order}
        for place in range(1, len(order)):
            one, other = self._rng.sample([order[place], self._rng.choice(order[:place])], 2)
            known[one].add(other.number)
        for node in order:
            node.named = tuple(each for each in self.cluster.named if each.replica in known[node])
            self.cluster.say(f"{node.name} LISTS {sorted(known[node])}")

    def _start_one(self) -> None:
        if stopped := [node for node in self._nodes if node.replica is None]:
            self._start(self._rng.choice(stopped))

    def _start_all(self, pauses: tuple[float, ...] = (0.0,)) -> None:
        while any(node.replica is None for node in self._nodes):
            self._start_one()
            self._wait(self._rng.choice(pauses))

    def _start(self, node: Node) -> None:
        # A snapshot on disk does not say which of its commits were heartbeats, so they now count as updates.
        if self._has_scheduler and any(isinstance(entry, Copied) for entry in node.disk):
            self._may_discard = True
        self.cluster.start(node)

    def _end_one(self) -> None:
        self._end(self._rng.choice(self._nodes))

    def _end_all(self) -> None:
        for node in self._rng.sample(self._nodes, len(self._nodes)):
            self._end(node)

    def _end(self, node: Node) -> None:
        """Crash or stop a node, and stop expecting the updates that may have existed only in its memory."""
        if node.replica is None:
            return
        if self._rng.random() < 0.5:
            self.cluster.stop(node, drain=3.0)
            self._wait(4.0, lambda: node.replica is None)
        self.cluster.crash(node)
        if node.is_diskless:
            self._forget_unheld()

    def _forget_unheld(self) -> None:
        members = [replica for replica in self._running() if replica.context.view is not None]
        if not any(self._has_all(replica) for replica in members) and self._acknowledged:
            self._acknowledged.clear()
            self._may_discard = True

    def _toggle_partition(self) -> None:
        if self.cluster.cut:
            self.cluster.say("the network HEALS")
            self.cluster.cut.clear()
            return
        side = self._rng.sample(self._nodes, len(self._nodes) // 2)
        self.cluster.say(f"the network CUTS off {[node.name for node in side]}")
        for one, other in permutations(self._nodes, 2):
            if (one in side) != (other in side):
                self.cluster.cut[one.url, other.url] = True

    # --- clients --------------------------------------------------------------------------------

    def _write(self) -> None:
        """Send one update to a node that serves, and wait for its reply."""
        serving = [replica for replica in self._running() if replica.context.serving]
        if not self._writes_anywhere:
            serving = [replica for replica in serving if self._has_all(replica)]
        if not serving:
            return
        replica = self._rng.choice(serving)
        if not self._has_all(replica):
            self._may_discard = True

        self._requests += 1
        key, value, request = self._draw_update(f"k{self._requests}")
        self._acknowledged.pop(key, None)
        self._latest.pop(key, None)
        self.cluster.ask(replica.context.me.url, request, ("update", self._requests))
        self._wait(request.deadline, lambda: self._requests in self._replies)
        reply = self._replies.get(self._requests)
        self.cluster.say(f"{replica.context.me.id} UPDATES {key!r} to {value}: {reply}")
        if isinstance(reply, Ok):
            self._acknowledged[key] = self._latest[key] = value
        else:
            self._may_discard = True  # it may exist on one side, and later updates on another

    def _draw_update(self, key: str) -> tuple[str, str | None, Request]:
        """Return a stored key, its new value, and the request that writes it."""
        task = LedgerCommit({}, {"leader": key, f"Job/{key}": "v"})
        updates: list[tuple[str, str | None, Request]] = [
            (key, "v", Write(key, "v", concern="all")),
            (key, "v", Create(key, "v")),
            (stored_key(f"Job/{key}", ledger=True), "v", task),
        ]
        records = [each for each, value in self._acknowledged.items() if value and each.startswith("k")]
        if records:
            updates.append((records[0], None, Delete(records[0])))
        return self._rng.choice(updates)

    def _send_heartbeats(self) -> None:
        if self._is_ending:
            return
        for node in self._nodes:
            rows: dict[str, str | None] = {"leader": f"{self.cluster.now:.1f}"}
            if self._rng.random() < 0.2:
                rows["Format/ledger"] = "7"
            token = ("heartbeat", node.name, self.cluster.now)
            self.cluster.ask(node.url, LedgerCommit({}, rows, deadline=HEARTBEAT_INTERVAL), token)
        self.cluster.at(HEARTBEAT_INTERVAL, self._send_heartbeats)

    def _on_reply(self, token: Any, reply: Reply, node: Node) -> None:
        if token[0] == "update":
            self._replies[token[1]] = reply

    # --- the verdict ----------------------------------------------------------------------------

    def _running(self) -> list[Replica]:
        return [node.replica for node in self._nodes if node.replica is not None]

    def _lacking(self, replica: Replica) -> list[str]:
        """Return the keys whose acknowledged update a replica lacks."""
        newest = {key: replica.state.store.newest(key) for key in self._acknowledged}
        return [key for key, entry in newest.items() if entry is None or entry.value != self._acknowledged[key]]

    def _has_all(self, replica: Replica) -> bool:
        return not self._lacking(replica)

    def _is_one_group(self) -> bool:
        replicas = self._running()
        if not all(each.context.serving and each.context.complete for each in replicas):
            return False
        return len({(each.context.view_name, digest(each)) for each in replicas}) == 1

    def _judge_records(self) -> list[str]:
        lost = self._lacking(self._running()[0])
        reported = self.cluster.discarded + sum(each.membership.losses.discarded for each in self._running())
        if len(lost) > reported:
            return [f"{lost} are lost, and only {reported} updates are reported as discarded"]
        if reported and not self._may_discard:
            return [f"{reported} updates are discarded and {lost} lost, although no other side had any"]
        return []

    def _judge_last_copies(self) -> list[str]:
        served = {update for replica in self._running() for update in updates_of(replica.state)}
        gone = [update for update in self._latest.items() if update not in served]
        destroyed = [update for update in gone if not self.cluster.last_copies.accounts_for(update)]
        return [f"the last copies of {destroyed} were destroyed"] if destroyed else []

    def _judge_split(self) -> list[str]:
        """Return an error message for nodes that did not merge into one group, unless the split is allowed.

        A split is allowed if some node has a disk, and every group reports that another group exists.
        """
        reports: dict[str, bool] = {}
        for node in self._nodes:
            assert node.replica is not None
            if lineage := node.replica.context.lineage:
                problems = node.replica.status(self.cluster.time(node)).get("problems", ())
                reports[lineage] = reports.get(lineage, False) or any("another group" in each for each in problems)
        if len(reports) > 1 and all(reports.values()) and not all(node.is_diskless for node in self._nodes):
            return []
        views = {each.context.me.id: each.context.view_name for each in self._running()}
        return [f"the nodes end in the views {views}, and these groups report a refusal: {reports}"]
