"""Links of schedulers and workers that break during the other faults, and never heal.

They are chosen so that enough nodes still reach each other. Every run must then end, and the leadership must settle.
The state machines are real, but what a node's connections tell them is played here: when a worker counts as lost, and
which storage nodes are asked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import combinations, product
from random import Random

from dida.base.link_outage import PING_TIMEOUT, ROUND_PAUSE, ROUNDS
from tools.sweeps.simulator.lasting import BROKEN_FOR, WORKING_FOR
from tools.sweeps.simulator.links import BrokenLinks, Pair
from tools.sweeps.simulator.needs import RESERVED_WORKER
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.plan import Plan

SILENT_AFTER = 0.6
"""The seconds after which a node notices that its own requests get no reply."""
CANNOT_REPORT_AFTER = ROUNDS * (ROUND_PAUSE + PING_TIMEOUT)
"""The seconds after which a worker tells a scheduler that its connections to that scheduler fail."""
ISOLATED_SHARE = 0.25
"""Among plans with `run_links` and two schedulers, the share in which one scheduler is cut off from all workers."""
SETTLED_FOR = 15.0
"""The seconds for which one leader's term must last at the end of a simulation."""
MAX_LATE_TERMS = 3
"""The most periods of `SETTLED_FOR` seconds that the leadership gets to become stable."""


class RunLinks:
    """The broken network links of schedulers and workers, which are identified by their names."""

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        self._cluster = cluster
        self._plan = plan
        self._links = BrokenLinks()
        self._broken_at = 0.0
        self._pairs: list[Pair] = []

    def begin(self, schedulers: Sequence[str], workers: Sequence[str], rng: Random) -> None:
        """Choose the links, and the time at which they break."""
        chosen = self._choose(schedulers, workers, rng)
        self._pairs = [rng.choice([(one, other), (other, one)]) for one, other in chosen]
        faults_end = self._cluster.now + self._plan.faults
        self._cluster.at(rng.uniform(0.0, self._plan.faults / 2), lambda: self._break(rng, faults_end))

    def _choose(self, schedulers: Sequence[str], workers: Sequence[str], rng: Random) -> list[Pair]:
        """Choose the links to break.

        A scheduler either loses all workers, or can still reach a worker for every label and queue.
        """
        if len(schedulers) > 1 and rng.random() < ISOLATED_SHARE:
            return list(product([rng.choice(schedulers)], workers))

        needed = ("w2", RESERVED_WORKER) if self._plan.reserved else ("w2",)  # w2 has all labels
        pairs = [*combinations(schedulers, 2), *combinations(workers, 2)]
        pairs += product(schedulers, [name for name in workers if name not in needed])
        if self._plan.replicas > 2 and not self._plan.links:  # a worker secures its writes on a second node
            storage = rng.choice([node.name for node in self._cluster.nodes.values()])
            pairs += [(rng.choice(schedulers), storage), (rng.choice(workers), storage)]
        return rng.sample(pairs, min(self._plan.run_links, len(pairs)))

    def _break(self, rng: Random, faults_end: float) -> None:
        self._broken_at = self._cluster.now
        for one, other in self._pairs:
            self._cluster.say(f"the link from {one} to {other} BREAKS: {self._plan.link_fault}")
            self._links.damage(self._plan.link_fault, one, other)

        broken_for, working_for = rng.choice(BROKEN_FOR), rng.choice(WORKING_FOR)
        if self._plan.flapping and self._cluster.now + broken_for + working_for < faults_end:
            self._cluster.at(broken_for, self._links.heal)
            self._cluster.at(broken_for + working_for, lambda: self._break(rng, faults_end))

    def refuses(self, source: str, target: str) -> bool:
        """Return True if the source's connections to the target are refused."""
        return (source, target) in self._links.refusing

    def loses_request(self, source: str, target: str) -> bool:
        """Return True if the source's requests vanish."""
        return self._links.holds((source, target), (source, target))

    def loses_reply(self, source: str, target: str) -> bool:
        """Return True if the replies to the source's requests vanish."""
        return self._links.holds((source, target), (target, source))

    def fails(self, source: str, target: str) -> bool:
        """Return True if the source gets no reply from the target."""
        return self.refuses(source, target) or self.loses_request(source, target) or self.loses_reply(source, target)

    def reached(self, source: str, nodes: list[Node]) -> list[Node]:
        """Return the storage nodes whose links to `source` work, which a real client would ask first."""
        if not self._links.is_any_broken:
            return nodes
        return [node for node in nodes if not self.fails(source, node.name)]

    def lost_since(self, scheduler: str, worker: str) -> float | None:
        """Return the time since which a scheduler considers a worker lost because of a broken link, or None."""
        if not self._links.is_any_broken:
            return None
        if self.refuses(scheduler, worker):
            return self._broken_at

        if self.fails(scheduler, worker):
            since = self._broken_at + SILENT_AFTER
        elif self.fails(worker, scheduler):
            since = self._broken_at + CANNOT_REPORT_AFTER
        else:
            return None
        return since if since <= self._cluster.now else None

    def check_leadership(self, terms: Callable[[], list[int]]) -> list[str]:
        """Run the simulation on, and return an error message if no single leader stays in office.

        `terms` returns the election term of each scheduler that currently leads.
        """
        for _ in range(MAX_LATE_TERMS):
            before = terms()
            self._cluster.run(self._cluster.now + SETTLED_FOR)
            if len(before) == 1 and terms() == before:
                return []
        return ["the leadership does not settle while links stay broken"]
