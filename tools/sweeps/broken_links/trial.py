"""Plays one case: the links break, a client asks every node for a while, and then the links are repaired."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from dida.client.requests.health import Health, health_of
from dida.protocols.wire.messages import LedgerCommit
from dida.protocols.wire.servers import ServerList
from dida.storage.replication.base import ticks
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.outputs import Discarded, GivenUp, Output
from dida.storage.replication.views import joining
from tools.sweeps.broken_links.cases import Case
from tools.sweeps.simulator import events
from tools.sweeps.simulator.network import Cluster, Network, digest
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.probes import ROUND, Probes
from tools.sweeps.simulator.verdict import answers, invariants

WITHIN = 20.0
"""The seconds after which every request must be served."""
RECOVERY = 45.0
ABSENCE = 44.0
"""The seconds, besides one for its restart, for which a node is `away`. The start deadline is shorter."""


class Result(NamedTuple):
    faults: list[str]
    outage: float
    """The end of the last round that was not served, in seconds."""
    health: Health
    """The verdict just before the repair."""


@contextmanager
def with_rare_ticks(nodes: int) -> Iterator[None]:
    """Make ticks and joins rarer than the product's, which saves most of the time."""
    with (
        patch.object(ticks, "TICK", 0.1 if nodes == 3 else 0.2),
        patch.object(joining, "JOIN_INTERVAL_SECONDS", 0.1 if nodes == 3 else 0.45),
        patch.object(events, "MAX_EVENTS", 5_000_000),
    ):
        yield


def play(case: Case, trace: Callable[[str], None] | None = None) -> Result:
    """Play a case, and return what went wrong."""
    with with_rare_ticks(case.nodes):
        return Trial(case, trace).run()


class Trial:
    """The group of one case, which serves from the start. From seven nodes on, it has a hub."""

    def __init__(self, case: Case, trace: Callable[[str], None] | None = None, write_concern: int = 0) -> None:
        config = Config(
            majority=case.membership != "available",
            all_to_all=5 if case.nodes < 17 else 16,
            write_concern=write_concern,
        )
        self.case = case
        self.cluster = cluster = Cluster(Random(str(case)), case.nodes, config, Network())
        self.nodes = list(cluster.nodes.values())
        self.probes = Probes(cluster)
        self.saved_files = 0
        self.has_broken_invariant = False
        cluster.disks = case.store == "disk"
        cluster.trace = trace
        cluster.on_reply = self.probes.on_reply
        cluster.on_output = self._on_output
        cluster.check = self._check
        self._start()
        self._first_views = list(cluster.views.values()).count("")

    def _check(self, node: Node) -> None:
        try:
            invariants(self.cluster, node)
        except AssertionError as problem:
            self.cluster.say(f"WRONG {problem}")
            self.has_broken_invariant = True

    def _on_output(self, node: Node, output: Output) -> None:
        if isinstance(output, Discarded | GivenUp):
            self.saved_files += 1

    def _start(self) -> None:
        cluster = self.cluster
        for node in self.nodes:
            cluster.start(node)
        assert self.wait(10, self.is_whole)

        if self.case.membership == "cluster":  # majority, with witnesses and one coordinator
            places = {each.id: each.address for each in cluster.named}
            servers = ServerList(tuple(places), tuple(places))
            cluster.on_start = lambda node: node.replica.membership.follow(servers, places.get)
            for node in self.nodes:
                cluster.on_start(node)
            self.probes.ask(self.nodes[0], LedgerCommit({}, {"Job/1": "v"}))
        self.probes.prepare(self.nodes[0])
        self.wait(1 + cluster.rng.random())

    def wait(self, seconds: float, is_done: Callable[[], bool] = lambda: False) -> bool:
        return self.cluster.run(self.cluster.now + seconds, is_done)

    def serving(self) -> dict[str, str]:
        """Return the view of each node that would answer a client now."""
        return {node.name: node.replica.context.view_name for node in self.nodes if answers(self.cluster, node)}

    def is_whole(self) -> bool:
        views = self.serving()
        return len(views) == len(self.nodes) and len(set(views.values())) == 1

    def health(self) -> Health:
        """Return the verdict of a client that reaches all running nodes."""
        statuses = []
        for node in self.nodes:
            if node.replica is not None and not node.paused:
                status = node.replica.status(self.cluster.time(node))
                state = "ready" if status["ready"] else "starting"
                disk = {"disk": {}} if self.cluster.disks else {}
                identity = {"id": node.name, "url": node.url, "role": "storage", "pid": 1}
                statuses.append({**status, **identity, **disk, "state": state})
        return health_of(statuses)

    def break_links(self) -> None:
        """Break the case's links, while every node takes plain writes."""
        for a, b in self.case.links:
            self.cluster.damage(self.case.kind, self.nodes[a - 1], self.nodes[b - 1])
        for delay, node in product((0.05, 0.3, 1.0), self.nodes):
            self.cluster.at(delay, partial(self.probes.write, node, set()))

    def _second_failure(self) -> None:
        verb, node = self.case.then[:-1], self.nodes[int(self.case.then[-1]) - 1]
        if verb == "blip":
            self.wait(0.3)
            self.cluster.links.heal()
        self.wait(WITHIN - ROUND)
        self.probes.round()  # a node that the link keeps out lacks these updates

        if verb == "stop":
            self.cluster.stop(node, 10.0)
            self.wait(11, lambda: node.replica is None)
        self.cluster.crash(node)
        if verb == "away":
            for _ in range(round(ABSENCE / ROUND)):
                self.probes.round()
        if verb in ("restart", "away"):
            self.wait(1)
            self.cluster.start(node)

    def run(self) -> Result:
        """Play the whole case. The time counts from its last event."""
        self.break_links()
        if self.case.then:
            self._second_failure()

        # Under `available`, a node that hears of no view for 30 s begins its own.
        seconds = WITHIN + (30 if self.case.membership == "available" else 16)
        outage = sides = views = 0
        for number in range(1, int(seconds / ROUND) + 1):
            sides = max(sides, len(set(self.serving().values())))
            if not self.probes.round():
                outage = number * ROUND
            if number * ROUND <= WITHIN:
                views = len(self.cluster.views)

        health = self.health()
        faults = {
            "stuck": outage > WITHIN and self.case.must_serve,
            "healthy": health.verdict == "healthy",
            "flaps": len(self.cluster.views) - views > 2,
            "two sides": sides > 1,
            "begins anew": list(self.cluster.views.values()).count("") > self._first_views,
            "piles up": self.saved_files > self.case.nodes,
        }
        faults |= self._repair()
        return Result([name for name, holds in faults.items() if holds], outage, health)

    def _repair(self) -> dict[str, bool]:
        """Return the kinds of fault that show only at the end."""
        self.cluster.say("--- the links are repaired ---")
        self.cluster.links.heal()
        for node in self.nodes:
            if node.replica is None:
                self.cluster.start(node)

        # A message that a link has held may cause one more change.
        tries = (self.wait(RECOVERY, self.is_whole) and self.probes.round() and self.is_whole() for _ in range(2))
        has_recovered = any(tries) and len({digest(node.replica) for node in self.nodes}) == 1
        newest = self.cluster.newest_view()
        members = (node.replica for node in self.nodes if node.replica.context.view == newest)
        store = next(members).state.store
        lost = [key for key in self.probes.acknowledged if store.newest(key) is None]
        return {
            "no recovery": not has_recovered,
            "loses": bool(lost),
            "loses unsaved": not all(self.cluster.last_copies.accounts_for((key, "v")) for key in lost),
            "forks": self.probes.has_forked,
            "breaks an invariant": self.has_broken_invariant,
        }
