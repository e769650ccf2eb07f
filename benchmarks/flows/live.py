"""What streams and waiting steps cost, on three storage nodes with fsync and two workers."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import dida
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.report import Row
from benchmarks.flows.ledger import cpu_of, cpu_per_job, durable_system, in_turns_row
from tools.harness.nodes import until

READERS = 20


def live(bench: Bench) -> Iterator[Row]:
    """CPU of all nodes for each streamed item, and for each user of a contended semaphore."""

    def per_item(count: int) -> float:
        before, run = cpu_of(system), d.options(durable=True).submit("tokens", count)
        with ThreadPoolExecutor(READERS) as pool:
            if set(pool.map(lambda _: sum(1 for _ in run.stream()), range(READERS))) != {count}:
                raise LoadFailed("a reader has missed items")
        return 1000 * (cpu_of(system) - before) / count

    def per_waiter(count: int) -> float:
        before = cpu_of(system)
        d.state.set("free", 0)
        runs = [d.submit("guest") for _ in range(count)]
        until("the last one waits", lambda: "a change of" in (runs[-1].status().waiting_for or ""), 120)
        d.state.set("free", 5)
        for run in runs:
            run.value()
        return 1000 * (cpu_of(system) - before) / count

    with durable_system() as system, dida.connect(f"localhost:{system.port}") as d:
        job = ("one queued job", partial(cpu_per_job, bench, system))
        items = bench.scaled(1000)
        what = f"CPU per item, {items:,} items to {READERS} readers"
        yield in_turns_row(bench, "live", what, "ms", partial(per_item, items), [job])
        many = max(20, bench.backlog // 100)
        few = (f"{many // 10:,} waiters", partial(per_waiter, many // 10))
        what = f"CPU per waiter, {many:,} on a semaphore of 5"
        yield in_turns_row(bench, "live", what, "ms", partial(per_waiter, many), [few])
