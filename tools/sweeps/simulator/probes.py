"""A client that reaches every storage node, and finds out whether each kind of request is served by one of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from dida.protocols.wire.messages import No, Ok, Read, Reply, Request, UpdateIf, Write
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node

PROBE = "probe"
"""The prefix of the probes' request tokens and keys."""
DEADLINE = 1.5
ROUND = 2.0


class Probes:
    """A client that tests whether the storage serves reads, writes and compare-and-swaps.

    For each storage member, it uses one key that this member coordinates. The caller must pass the replies to this
    client's requests, and no others, to `on_reply`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: list[str] = []
        """The keys of its successful plain writes. Each is written once, with the value `v`."""
        self._cluster = cluster
        self._numbers = count()
        self._takers: dict[Any, Callable[[Reply], None]] = {}
        self._values: dict[str, str] = {}
        self._swaps: Counter[tuple[str, str]] = Counter()

    @property
    def has_forked(self) -> bool:
        """True if two compare-and-swaps from the same value have both succeeded, which shows a split brain."""
        return any(times > 1 for times in self._swaps.values())

    def prepare(self, node: Node) -> None:
        """Create one probe key for each member, chosen so that this member coordinates the key.

        The writes go through `node`, which must be serving.
        """
        assert node.replica is not None
        keys = filter(self._cluster.holds, (f"{PROBE}{number}" for number in range(300)))
        homes = {node.replica.context.home(key).replica: key for key in keys}
        self._values = dict.fromkeys(homes.values(), "0")
        for key, value in self._values.items():
            self.ask(node, Write(key, value, concern="all"))

    def ask(self, node: Node, request: Request, take: Callable[[Reply], None] = lambda reply: None) -> None:
        """Send a request to a node, and call `take` with the reply."""
        token = (PROBE, next(self._numbers))
        self._takers[token] = take
        self._cluster.ask(node.url, request, token)

    def on_reply(self, token: Any, reply: Reply, node: Node) -> None:
        """Pass a node's reply to the callback of its request."""
        self._takers.pop(token)(reply)

    def round(self) -> bool:
        """Send probe requests to all running nodes, and let `ROUND` seconds pass.

        Return True if the storage served at least one write and one read. It must also have served a compare-and-swap
        on each probe key.
        """
        served: set[str] = set()
        for node in self._cluster.nodes.values():
            if node.replica is None:
                continue
            self.write(node, served)
            self.ask(node, Read(next(iter(self._values)), deadline=DEADLINE), partial(_on_read, served))
            context = node.replica.context
            for key in self._values:
                if context.view is None:
                    continue
                home = context.home(key)
                if home.url == node.url or home.incarnation in context.stops:  # such a home takes only forwarded ones
                    self._swap(node, key, served)
        self._cluster.run(self._cluster.now + ROUND)
        return served == {"write", "read", *self._values}

    def write(self, node: Node, served: set[str]) -> None:
        """Write a new key, and add `write` to `served` if that succeeds."""
        key = next(filter(self._cluster.holds, (f"{PROBE}/{number}" for number in self._numbers)))

        def take(reply: Reply) -> None:
            if isinstance(reply, Ok):
                self.acknowledged.append(key)
                served.add("write")

        self.ask(node, Write(key, "v", deadline=DEADLINE), take)

    def _swap(self, node: Node, key: str, served: set[str]) -> None:
        old, new = self._values[key], f"{PROBE}.{next(self._numbers)}"

        def take(reply: Reply) -> None:
            if isinstance(reply, Ok):
                self._values[key] = new
                self._swaps[key, old] += 1
                served.add(key)
            elif isinstance(reply, No) and reply.words:  # a bare `no` comes from a group that has lost the key
                self._values[key] = reply.words[1]
                served.add(key)

        self.ask(node, UpdateIf(key, old, new, deadline=DEADLINE), take)


def _on_read(served: set[str], reply: Reply) -> None:
    if isinstance(reply, Ok):
        served.add("read")
