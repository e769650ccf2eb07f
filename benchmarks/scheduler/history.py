"""What the archive of ended runs costs: searches and memory as it grows, and the rate of queued jobs."""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import Chains, chains
from benchmarks.common.report import Row, Target
from benchmarks.flows.ledger import in_turns_row, job_rate
from tools.harness.history import fill, fill_with_copies
from tools.harness.memory import resident
from tools.harness.netcat import object_of
from tools.harness.nodes import NodeProcess, free_port

SEARCHES = {
    "a rare tag": ('runs {"tags":{"order":"123"}}', 1),
    "a common tag and no matching state": ('runs {"tags":{"region":"eu"},"state":"failed"}', 0),
}


def _scheduler(stack: ExitStack, folder: Path, runs: int, failures: int = 0) -> NodeProcess:
    if failures:
        fill_with_copies(folder / f"data{runs}", "sc1", runs, failures)
    else:
        fill(folder / f"data{runs}", "sc1", runs)
    port = free_port()
    words = ("--id", "sc1", "--url", f"127.0.0.1:{port}", "--data", f"data{runs}")
    node = NodeProcess("dida-scheduler", *words, folder=folder, port=port)
    stack.callback(node.end)
    return node.wait_ready()


def _search(node: NodeProcess, line: str, expected: int) -> float:
    times = []
    for _ in range(50):
        begun = time.perf_counter()
        if len(object_of(node.ask(line))["runs"]) != expected:
            raise LoadFailed(f"{line} has found other runs")
        times.append(1000 * (time.perf_counter() - begun))
    return statistics.median(times)


def _memory(node: NodeProcess) -> float:
    return resident(node.pid) / 2**20


def history(bench: Bench) -> Iterator[Row]:
    """A large archive beside one of a tenth its size, and queued jobs with an archive and without."""
    many, few = 10 * bench.backlog, bench.backlog
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        large, small = (_scheduler(stack, Path(folder), runs) for runs in (many, few))
        for what, search in SEARCHES.items():
            other = (f"{few:,} runs", partial(_search, small, *search))
            yield in_turns_row(
                bench, "history", f"{many:,} runs, {what}", "ms", partial(_search, large, *search), [other]
            )
        other = (f"{few:,} runs", partial(_memory, small))
        yield in_turns_row(bench, "history", f"memory with {many:,} runs", "MiB", partial(_memory, large), [other])

    def system(days: str) -> Chains:
        options = ("--data", "sc1", "--history-days", days)
        return stack.enter_context(chains(3, *options, storage_options=("--membership", "majority"), disks=True))

    with ExitStack() as stack:
        archiving, plain = (partial(job_rate, system(days), bench.scaled(2000)) for days in ("30", "0"))
        yield in_turns_row(bench, "history", "queued jobs finished", "/s", archiving, [("no archive", plain)])


def _overview(node: NodeProcess, failures: int) -> float:
    """Return the milliseconds for the requests of `dida failures --since 7d` and of a week's charts."""
    times = []
    for _ in range(20):
        begun = time.perf_counter()
        groups = object_of(node.ask('failures {"age":604800}'))["failures"]
        charts = object_of(node.ask('stats {"range":"week"}'))
        times.append(1000 * (time.perf_counter() - begun))
        if sum(group["count"] for group in groups) != failures or "trend" not in charts:
            raise LoadFailed("failures or charts are missing")
    return statistics.median(times)


def on_call(bench: Bench) -> Iterator[Row]:
    """The failures and a week's charts with a large archive, beside one of a tenth its size with as many failures."""
    many, few, failures = 10 * bench.backlog, bench.backlog, bench.backlog // 20
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        large, small = (_scheduler(stack, Path(folder), runs, failures) for runs in (many, few))
        other = (f"{few:,} runs", partial(_overview, small, failures), Target(2, least=False, ratio=True))
        what = f"{many:,} runs, failures and charts"
        yield in_turns_row(bench, "failures", what, "ms", partial(_overview, large, failures), [other])
