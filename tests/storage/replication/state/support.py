"""What the tests of a replica's state share."""

from __future__ import annotations

from random import Random
from typing import Any

from dida.protocols.wire.messages import Ok, Write
from dida.storage.replication.base.config import Config
from tools.sweeps.simulator.network import Cluster, Network, digest
from tools.sweeps.simulator.node import Node


class Disks:
    """Replicas with disks, three or `count`; what they send is kept as text."""

    def __init__(self, count: int = 3, sync: float = 0.002, serves: bool = True, **config: Any) -> None:
        wanted = {"ping_interval": 0.1, "ping_timeout": 0.5, "start_deadline": 5.0, "older_deadline": 20.0, **config}
        self.cluster = Cluster(Random(1), count, Config(**wanted), Network(mean_delay=0.001, sync=sync))
        self.cluster.disks = True
        self.lines: list[str] = []
        self.cluster.trace = self.lines.append
        self.replies: dict[Any, Any] = {}
        self.cluster.on_reply = lambda token, reply, node: self.replies.__setitem__(token, reply)
        self.nodes = list(self.cluster.nodes.values())
        if serves:
            self.start(*self.nodes)
            assert self.serve(*self.nodes)

    def kill_at(self, step: str, *victims: Node) -> None:
        """Kill nodes at the first occurrence of a failpoint."""

        def failpoint(name: str, node: Node) -> str | None:
            if name != step:
                return None
            self.cluster.failpoint = None
            self.crash(*victims)
            return "kill"

        self.cluster.failpoint = failpoint

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            self.cluster.start(node)

    def crash(self, *nodes: Node) -> None:
        for node in nodes:
            self.cluster.crash(node)

    def fill(self, node: Node, full: bool) -> None:
        assert node.replica is not None
        node.replica.on_full(full)

    def run(self, seconds: float) -> None:
        self.cluster.run(self.cluster.now + seconds)

    def serve(self, *nodes: Node, within: float = 2.0) -> bool:
        """Return whether these nodes, and no others, are in one view in time, and serve."""
        names = [node.name for node in nodes]

        def do() -> bool:
            found = [node.replica for node in nodes]
            return all(r and r.context.serving and [m.id for m in r.context.view.members] == names for r in found)  # type: ignore[union-attr]

        return self.cluster.run(self.cluster.now + within, do)

    def write(self, node: Node, key: str, value: str = "value") -> None:
        """Write a record; it is confirmed, and all that live have it."""
        self.cluster.ask(node.url, Write(key, value), key)
        self.run(0.2)
        assert isinstance(self.replies[key], Ok)

    def value(self, node: Node, key: str) -> str | None:
        entry = node.replica.state.store.newest(key) if node.replica is not None else None
        return entry.value if entry is not None else None

    def alike(self) -> bool:
        return len({digest(node.replica) for node in self.nodes if node.replica is not None}) == 1
