"""How long clients wait under contention, at a deadline, and when a storage node goes away."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

from benchmarks.common.bench import Bench
from benchmarks.common.nodes import storage
from benchmarks.common.report import Figure, Row
from tools.harness.nodes import NodeProcess, until


def delays(bench: Bench) -> Iterator[Row]:
    """Yield each delay."""
    for what, measure in (
        ("killed node leaves the view", lambda: _removal(NodeProcess.kill)),
        ("paused node leaves the view", lambda: _removal(NodeProcess.pause)),
        ("graceful shutdown", lambda: _removal(NodeProcess.end)),
        ("resumed node rejoins", _rejoin),
        ("contended updateif, slowest", _contention),
        ("reply to a 500 ms deadline", _deadline),
    ):
        taken = tuple(1000 * measure() for _ in range(bench.turns))
        yield Row(group="delays", what=what, dida=Figure(statistics.median(taken), "ms", taken))


def _removal(fault: Callable[[NodeProcess], None]) -> float:
    with storage(3) as cluster, cluster.nodes[3].connect() as survivor:
        start = time.monotonic()
        fault(cluster.nodes[1])
        until("s1 is out of the view", lambda: "s1" not in survivor.ask_object("status")["alive"])
        survivor.ask("updateif nothing a b")
        return time.monotonic() - start


def _rejoin() -> float:
    with storage(3) as cluster:
        cluster.nodes[1].pause()
        cluster.wait_members(2, 3)
        start = time.monotonic()
        cluster.nodes[1].resume()
        cluster.wait_members(1, 2, 3)
        return time.monotonic() - start


def _contention() -> float:
    with storage(5) as cluster, ExitStack() as stack:
        connections = [stack.enter_context(node.connect()) for node in cluster.nodes.values()]
        connections[0].ask("write key 0")
        cluster.wait_equal(*cluster.nodes)
        slowest = 0.0
        for value in range(200):
            start = time.monotonic()
            for connection in connections:
                connection.send(f"updateif key {value} {value + 1}")
            for connection in connections:
                connection.line()
            slowest = max(slowest, time.monotonic() - start)
        return slowest


def _deadline() -> float:
    with storage(1) as cluster, cluster.nodes[1].connect() as node:
        never = dict.fromkeys(node.ask_object("write key v")["after"], 10**9)
        start = time.monotonic()
        node.ask(f"read key {json.dumps({'after': never, 'deadline': 0.5})}")
        return time.monotonic() - start
