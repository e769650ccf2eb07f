"""What a slow disk, and a server that joins or leaves, cost the durable runs of a cluster of three."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.common.bench import Bench
from benchmarks.common.nodes import OPERATORS, RUN_DEADLINE
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import durable_system, job_rate
from dida.scheduler.ledger.leading.succession import TAKEOVER
from tools.harness.hosts import Hosts
from tools.harness.machines import Machine
from tools.harness.nodes import free_port
from tools.harness.slow_disks import slow_disk

SLOW_SYNC = 2.0
SETTLING = 15.0
"""The seconds from the first slow sync to the measurement."""


def slow_server(bench: Bench) -> Iterator[Row]:
    """Each turn has a fresh system, and slows another of its storage nodes."""
    if not shutil.which("strace"):
        bench.note("slow-server is left out: install strace")
        return
    before: list[float] = []
    after: list[float] = []
    for turn in range(bench.turns):
        with durable_system() as system:
            before.append(job_rate(system, bench.scaled(4000)))
            with slow_disk(system.nodes[f"s{3 - turn % 3}"].pid, SLOW_SYNC):
                time.sleep(SETTLING)
                after.append(job_rate(system, bench.scaled(4000)))
    what = "queued jobs finished, one disk slow"
    beside = Beside("before", Figure.median(before, "/s"))
    yield Row(group="slow-server", what=what, dida=Figure.median(after, "/s"), beside=(beside,))


def longest_pause(request: Callable[[], object], change: Callable[[], object]) -> float:
    """Return the most seconds between the ends of two requests in a row, until shortly after the change."""
    request()
    ends = [time.perf_counter()]
    with ThreadPoolExecutor(1) as thread:
        changed = thread.submit(change)
        settled = thread.submit(time.sleep, 2)
        while not settled.done():
            request()
            ends.append(time.perf_counter())
        changed.result()
    return max(later - earlier for earlier, later in pairwise(ends))


@contextmanager
def three_servers(spare: int = 0, hosts: Hosts | None = None) -> Iterator[list[Any]]:
    """Yield an admin's machine, the servers of its cluster, and `spare` machines that have not joined.

    They are on the `hosts` in that order, or else on loopback addresses.
    """
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        machine: Any = Machine
        numbers = range(1, spare + 5)
        if hosts is None:
            laptop, *servers = (machine(Path(folder, str(n)), f"127.0.48.{n}") for n in numbers)
        else:
            laptop, *servers = (machine(Path(folder, str(n)), hosts.address(n), hosts.prefix(n)) for n in numbers)
        for each in servers:
            stack.callback(each.power_off)

        first = servers[0]
        shutil.copy(OPERATORS / "flows.py", first.folder)
        settings = f'ports = {free_port()}\nworker-nodes = 1\n[app]\nmodules = ["flows"]\n[cluster]\n'
        (first.folder / "dida.toml").write_text(settings)
        first(f"up --host {first.name} --detach")
        first("deploy")
        for each in servers[1:3]:
            each.join(first, "server")
        laptop.join(first, "admin")
        yield [laptop, *servers]


def resize(bench: Bench) -> Iterator[Row]:
    """In each turn a fourth server joins, and the oldest leaves. The first to leave is the leader."""
    pauses: dict[str, list[float]] = {"joins": [], "leaves": []}
    with three_servers(bench.turns) as (laptop, *servers), laptop.connect(deadline=RUN_DEADLINE) as client:

        def run() -> None:
            client.options(durable=True).submit("empty", "").value(RUN_DEADLINE)

        for old, new in zip(servers, servers[3:], strict=False):
            laptop.becomes("healthy")
            pauses["joins"].append(longest_pause(run, partial(new.join, old, "server")))
            laptop.becomes("healthy")
            pauses["leaves"].append(longest_pause(run, partial(old, "leave")))
    timeout = Beside("takeover timeout", Figure(TAKEOVER, "s"))
    for verb, seconds in pauses.items():
        what = f"longest pause while a server {verb}"
        yield Row(group="resize", what=what, dida=Figure(max(seconds), "s"), beside=(timeout,))
