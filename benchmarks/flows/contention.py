"""Workflows with different inputs that all change the same two records, on three storage nodes with fsync."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import dida
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.report import Figure, Row, Target
from benchmarks.flows.ledger import at_most, durable_system, in_turns_row

FEW, MANY = 100, 1000
WORKERS = 4
STEP_SECONDS = 0.05
"""The time between a step's reads and its writes."""
SENDERS = 20


def contention(bench: Bench) -> Iterator[Row]:
    """The time for many workflows beside that for few, the tries for each commit, and the workflows that fail."""
    few, many = (min(count, bench.scaled(count)) for count in (FEW, MANY))
    failures: list[int] = []
    tries: list[float] = []

    def seconds(count: int) -> float:
        d.storage.commit({}, {"source": "0", "target": "0"})
        tries_file = Path(folder, "tries")
        tries_file.write_text("")
        amounts = range(1, count + 1)
        began = time.perf_counter()
        with ThreadPoolExecutor(SENDERS) as pool:
            runs = list(pool.map(lambda amount: d.submit("payment", amount, STEP_SECONDS, str(tries_file)), amounts))
        failures.append(sum(run.outcome(timeout=600).state != "done" for run in runs))
        elapsed = time.perf_counter() - began
        if not failures[-1] and d.state.get("target", int) != sum(amounts):
            raise LoadFailed("a transfer was lost or repeated")
        if count == many:
            tries.append(tries_file.stat().st_size / max(1, count - failures[-1]))
        return elapsed

    with (
        TemporaryDirectory() as folder,
        durable_system(workers=WORKERS) as system,
        dida.connect(f"localhost:{system.port}") as d,
    ):
        beside = (f"{few:,} workflows", partial(seconds, few), at_most(12))
        what = f"{many:,} workflows at once, each with a step of {1000 * STEP_SECONDS:g} ms on the same two records"
        yield in_turns_row(bench, "contention", what, "s", partial(seconds, many), [beside])
    four = Target(4, least=False, ratio=False, unit="tries")
    yield Row(group="contention", what="tries for each commit", dida=Figure.median(tries, "tries"), target=four)
    none = Target(0, least=False, ratio=False, unit="workflows")
    yield Row(group="contention", what="workflows that fail", dida=Figure(sum(failures), "workflows"), target=none)
