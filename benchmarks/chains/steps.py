"""The CPU that steps cost: typed functions against classes, and long chains against short ones."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from statistics import median

from benchmarks.common.bench import Bench
from benchmarks.common.nodes import Chains, chains
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.compare import nodes_cpu

PLAIN = ["PlainOperator"]


def _cpu_per_run(system: Chains, chain: Sequence[str], steps: int, window: int) -> float:
    runs, before = max(1, steps // len(chain)), nodes_cpu()
    system.at_once(runs, chain, window=window)
    return max(0.001, nodes_cpu() - before) / runs * 1000


def steps(bench: Bench) -> Iterator[Row]:
    """CPU of all nodes per run."""
    pairs = (
        ("CPU, chain of 3 typed functions", ["first", "further", "further"], "3 classes", PLAIN * 3, 50),
        ("CPU, chain of 300", PLAIN * 300, "chain of 30", PLAIN * 30, 5),
    )
    with chains(1) as system:
        for what, chain, name, other, window in pairs:
            system.at_once(4, chain, other)
            sides = (partial(_cpu_per_run, system, each, int(4500 * bench.seconds), window) for each in (chain, other))
            ours, theirs = (Figure(median(side), "ms", tuple(side)) for side in bench.in_turns(*sides))
            yield Row(group="steps", what=what, dida=ours, beside=(Beside(name, theirs),))
