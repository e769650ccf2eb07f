"""What a runner costs, beside the same code in the worker's own process."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import OPERATORS, Chains, chains
from benchmarks.common.report import Row
from benchmarks.flows.ledger import APP, JOB, cpu_per_job, durable_system, flow_p50, in_turns_row, job_rate
from tools.harness.netcat import ask
from tools.harness.nodes import NodeProcess, environment, free_port

TASKS = "import dida\n\n@dida.operator\ndef version() -> int:\n    return {}\n"


def runners(bench: Bench) -> Iterator[Row]:
    """Queued jobs, flows and reloads."""
    with durable_system() as app, durable_system(("--operators", str(OPERATORS))) as folder:
        for what, measure in (("CPU per queued job", cpu_per_job), ("flow of 3 steps, p50", flow_p50)):
            beside = [("in the worker", partial(measure, bench, folder))]
            yield in_turns_row(bench, "runners", f"in a runner: {what}", "ms", partial(measure, bench, app), beside)
    with tempfile.TemporaryDirectory() as name:
        (file := Path(name, "tasks.py")).write_text(TASKS.format(0))
        with chains(1, workers=1, code=("--modules", "tasks", "--path", name)) as system:
            reload, start = partial(_reload, system, file, count(1)), partial(_import_and_start, file.parent)
            beside = [("import and a worker's start", start)]
            yield in_turns_row(bench, "runners", "saved file to first result", "ms", reload, beside)


def pool(bench: Bench) -> Iterator[Row]:
    """One worker's pool of two processes, beside its runner with threads."""
    with durable_system((*APP, "--processes", "2"), workers=1) as system:
        pooled = JOB.replace("empty", "empty_in_pool")
        job_rate(system, 100, pooled)
        cpu = partial(cpu_per_job, bench, system)
        beside = [("in threads", cpu)]
        yield in_turns_row(bench, "pool", "in a pool: CPU per queued job", "ms", partial(cpu, pooled), beside)

        def rate(operator: str) -> float:
            return job_rate(system, bench.scaled(60), f'run 0.05 {operator} {{"durable": true}}')

        beside = [("in threads", partial(rate, "compute"))]
        what = "in a pool: steps that compute for 50 ms"
        yield in_turns_row(bench, "pool", what, "/s", partial(rate, "compute_in_pool"), beside)


def _reload(system: Chains, file: Path, versions: Iterator[int]) -> float:
    file.write_text(TASKS.format(version := next(versions)))
    begun = time.perf_counter()
    if not (reply := ask(system.port, 'run "" version {"wait": 30}')).startswith(f"ok done {version} "):
        raise LoadFailed(reply)
    return 1000 * (time.perf_counter() - begun)


def _import_and_start(folder: Path) -> float:
    port, begun = free_port(), time.perf_counter()
    subprocess.run([sys.executable, "-c", "import tasks"], cwd=folder, env=environment(), check=True)
    with tempfile.TemporaryDirectory() as other:
        worker = NodeProcess("dida-worker", "--id", "w", "--url", f"127.0.0.1:{port}", folder=Path(other), port=port)
        try:
            worker.wait_ready()
            return 1000 * (time.perf_counter() - begun)
        finally:
            worker.end()
