"""What a step costs that Dask executes, beside the same function given to Dask."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common.bench import Bench
from benchmarks.common.nodes import chains
from benchmarks.common.report import Beside, Figure, Row
from tools.harness.engines import DaskCluster
from tools.harness.netcat import ask
from tools.harness.nodes import until


def _pass_on(text: str) -> str:
    return text + "."


def _tasks(dask_scheduler: Any) -> int:
    return len(dask_scheduler.tasks)


def engines(bench: Bench) -> Iterator[Row]:
    """A step on the cluster, one at a time, in turns with a bare task; and the time until a late one is forgotten."""
    if find_spec("distributed") is None:
        bench.note("engines are left out: there is no Dask: make engine")
        return
    from distributed import Client

    with tempfile.TemporaryDirectory() as folder:
        cluster = DaskCluster(Path(folder))
        try:
            with (
                Client(cluster.address, set_as_default=False) as client,
                chains(1, workers=1, worker_options=("--engine", f"dask={cluster.address}")) as system,
            ):
                client.wait_for_workers(2, timeout=30)
                steps, tasks = [], []
                for _ in range(bench.turns + 1):  # the first one loads what it needs
                    steps.append(system.one_by_one(50, "DaskOperator").p50)
                    taken = []
                    for _ in range(50):
                        begun = time.perf_counter()
                        client.submit(_pass_on, "", pure=False).result()
                        taken.append(time.perf_counter() - begun)
                    tasks.append(median(taken) * 1000)
                begun = time.perf_counter()
                ask(system.port, 'run nobody LateOperator {"wait": 10}')
                until("Dask has forgotten it", lambda: client.run_on_scheduler(_tasks) == 0)
                forgotten = time.perf_counter() - begun - 1
        finally:
            cluster.end()
    step, task = (Figure(median(values[1:]), "ms", tuple(values[1:])) for values in (steps, tasks))
    more = Figure(step.value - task.value, "ms")
    yield Row(group="engines", what="run of one step on Dask, p50", dida=step, beside=(Beside("a Dask task", task),))
    yield Row(group="engines", what="the same, more than the task", dida=more)
    end = Figure(forgotten, "s")
    yield Row(group="engines", what="time-out to forgotten by Dask", dida=end)
