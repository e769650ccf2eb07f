"""Flows that all change the same two records, on three storage nodes with fsync and two workers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import dida
from benchmarks.bench import Bench
from benchmarks.ledger import at_most, durable_system, in_turns_row
from benchmarks.load import LoadFailed
from benchmarks.report import Figure, Row, Target

FEW, MANY = 20, 200
TRANSFERS = 5


def contention(bench: Bench) -> Iterator[Row]:
    """The time for many flows of atomic transfers beside that for few, and the number of flows that fail."""
    failures: list[int] = []

    def seconds(count: int) -> float:
        d.storage.commit({}, {"source": "0", "target": "0"})
        began = time.perf_counter()
        with ThreadPoolExecutor(FEW) as pool:
            runs = list(pool.map(partial(d.submit, "transfers"), [TRANSFERS] * count))
        failures.append(sum(run.outcome().state != "done" for run in runs))
        elapsed = time.perf_counter() - began
        if not failures[-1] and d.state.get("target", int) != count * TRANSFERS:
            raise LoadFailed("a transfer was lost or repeated")
        return elapsed

    with durable_system() as system, dida.connect(f"localhost:{system.port}") as d:
        few = (f"{FEW} flows", partial(seconds, FEW), at_most(13))
        what = f"{MANY} flows of {TRANSFERS} transfers between two records"
        yield in_turns_row(bench, "contention", what, "s", partial(seconds, MANY), [few])
    none = Target(0, least=False, ratio=False, unit="flows")
    yield Row(group="contention", what="flows that fail", dida=Figure(sum(failures), "flows"), target=none)
