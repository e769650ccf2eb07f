"""What a write costs when the storage nodes are divided into groups."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import dida
from benchmarks.common.bench import Bench
from benchmarks.common.nodes import KEYS, cpu_seconds, storage
from benchmarks.common.report import Row
from benchmarks.flows.ledger import at_most, in_turns_row
from tools.harness.clusters import StorageCluster


def cpu_per_write(cluster: StorageCluster, writes: int) -> float:
    """Return the microseconds of CPU that all nodes take for a write of a new client."""

    def total() -> float:
        return sum(cpu_seconds(node.pid) for node in cluster.nodes.values())

    with dida.connect(f"localhost:{cluster.ports[1]}") as client:
        before = total()
        for number in range(writes):
            client.storage.write(f"key{number % KEYS}", "v")
        return (total() - before) / writes * 1e6


def groups(bench: Bench) -> Iterator[Row]:
    """Four nodes in memory, as two groups and as one."""
    writes = bench.scaled(2000)
    with storage(4, "--replication-factor", "2") as two, storage(4) as one:
        other = ("one group", partial(cpu_per_write, one, writes), at_most(0.8))
        what = "the storage's CPU per write, two groups of two"
        yield in_turns_row(bench, "groups", what, "µs", partial(cpu_per_write, two, writes), [other])
