"""What a schedule for each customer costs the leader, and how fast items are collected in batches."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from typing import NamedTuple
from urllib.request import urlopen

from benchmarks.common.bench import Bench
from benchmarks.common.load import pipelined
from benchmarks.common.nodes import Chains, chains, cpu_seconds
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_most, drain, durable_system, in_turns_row
from tools.harness.memory import resident
from tools.harness.netcat import ask
from tools.harness.nodes import free_port, until

SETTLED_CPU_SHARE = 0.1


class Leader(NamedTuple):
    """A scheduler with idle schedules."""

    system: Chains
    metrics_port: int

    @property
    def pid(self) -> int:
        return self.system.nodes["sc1"].pid

    def cpu_of(self, work: Callable[[], object]) -> float:
        """Return the milliseconds of CPU time that the leader takes during some work."""
        before = cpu_seconds(self.pid)
        work()
        return 1000 * (cpu_seconds(self.pid) - before)

    def idle(self, seconds: float) -> float:
        """Return the milliseconds of CPU time for each idle second."""
        return self.cpu_of(partial(time.sleep, seconds)) / seconds

    def observe(self, times: int) -> float:
        """Return the milliseconds of CPU time for a scrape and a status."""

        def work() -> None:
            for _ in range(times):
                with urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics", timeout=10) as answer:
                    answer.read()
                ask(self.system.port, "status")

        return self.cpu_of(work) / times


@contextmanager
def leader_with(schedules: int) -> Iterator[Leader]:
    """Start a system whose schedules are due on 29 February."""
    port = free_port()
    with chains(1, f"--metrics={port}", workers=1, disks=True) as system:
        settings = '{{"input": "{0}", "operators": ["empty"], "cron": "{1} 8 29 2 *", "queue_key": "{0}"}}'
        lines = (f"#r schedule set digest:{n} {settings.format(n, n % 60)}" for n in range(schedules))
        pipelined(system.port, lines, 200, b"#r ok")
        leader = Leader(system, port)
        until("the leader is idle", lambda: leader.idle(0.5) < 1000 * SETTLED_CPU_SHARE, 60)
        leader.observe(1)
        yield leader


def schedules(bench: Bench) -> Iterator[Row]:
    """The leader with many idle schedules, beside one with a hundredth as many, and one with ten."""
    counts = bench.backlog, bench.backlog // 100, 10
    with leader_with(counts[0]) as most, leader_with(counts[1]) as some, leader_with(counts[2]) as few:
        others = ((f"{counts[1]:,} schedules", some), (f"{counts[2]:,} schedules", few))
        for what, measure in (
            ("idle second", partial(Leader.idle, seconds=3 * bench.seconds)),
            ("scrape and status", partial(Leader.observe, times=bench.scaled(100))),
        ):
            beside = [(name, partial(measure, leader), at_most(2)) for name, leader in others]
            title = f"CPU per {what}, {counts[0]:,} schedules"
            yield in_turns_row(bench, "schedules", title, "ms", partial(measure, most), beside)
        memory = tuple(Beside(name, Figure(resident(leader.pid) / 2**20, "MiB")) for name, leader in others)
        title = f"leader's memory, {counts[0]:,} schedules"
        yield Row(group="schedules", what=title, dida=Figure(resident(most.pid) / 2**20, "MiB"), beside=memory)


def batches(bench: Bench) -> Iterator[Row]:
    """Items of 100 bytes, each sent with its own key, until all runs have ended. 50 sends are in flight."""
    keys = count()

    def rate(batch: int) -> float:
        options = f', "unique": "push", "debounce": 0.05, "batch": {batch}' if batch else ""
        lines = (f'#r run "[\\"{"x" * 100}\\"]" empty {{"durable": true, "id": "e{key}"{options}}}' for key in keys)
        began, items = time.perf_counter(), bench.scaled(3000)
        pipelined(system.port, islice(lines, items), 50, b"#r ok")
        drain(system)
        return items / (time.perf_counter() - began)

    with durable_system(workers=1, replicas=1) as system:
        beside = [("a run for each", partial(rate, 0)), ("batches of 1,000", partial(rate, 1000))]
        yield in_turns_row(bench, "batches", "items in batches of 100", "/s", partial(rate, 100), beside)
