"""Measures chains of three on Celery, Dask or Ray. It imports nothing of DIDA, so any interpreter can run it."""

from __future__ import annotations

import importlib
import importlib.util
import json
import os
import subprocess
import sys
import time
from statistics import median
from typing import Any

ONE_BY_ONE = 100
"""Chains that are measured one at a time, after a few to get warm."""


def _library(name: str) -> Any:
    if importlib.util.find_spec(name) is None:
        raise SystemExit(f"{name} is not installed (pip install '.[bench]')")
    return importlib.import_module(name)


def _celery(at_once: int, port: int) -> dict[str, float]:
    library = _library("celery")
    os.environ["DIDA_REDIS"] = f"redis://127.0.0.1:{port}/0"
    tasks = importlib.import_module("benchmarks.chains.celery_tasks")
    words = [sys.executable, "-m", "celery", "-A", "benchmarks.chains.celery_tasks", "worker", "--concurrency", "2"]

    def begin(number: int) -> Any:
        key = f"key{number % 1000}"
        return library.chain(tasks.step.s("", key), tasks.step.s(key), tasks.step.s(key)).apply_async()

    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as worker:
        try:
            return _timed(begin, lambda found: found.get(timeout=60), at_once)
        finally:
            worker.terminate()


def _dask(at_once: int, port: int) -> dict[str, float]:
    library = _library("distributed")
    with (
        library.LocalCluster(n_workers=2, threads_per_worker=1, processes=True, dashboard_address=None) as cluster,
        library.Client(cluster) as client,
    ):

        def begin(number: int) -> Any:
            found: Any = str(number)
            for _ in range(3):
                found = client.submit(_step, found, pure=False)
            return found

        return _timed(begin, lambda found: found.result(timeout=60), at_once)


def _ray(at_once: int, port: int) -> dict[str, float]:
    library = _library("ray")
    library.init(address="local", num_cpus=2, include_dashboard=False, logging_level="ERROR", log_to_driver=False)

    class Actor:
        def step(self, found: str) -> str:
            return _step(found)

    kind = library.remote(num_cpus=0)(Actor)
    actors = [kind.remote() for _ in range(3)]

    def begin(number: int) -> Any:
        found: Any = str(number)
        for actor in actors:
            found = actor.step.remote(found)
        return found

    try:
        return _timed(begin, lambda found: library.get(found, timeout=60), at_once)
    finally:
        library.shutdown()


def _step(found: str) -> str:
    return found + "."


def _timed(begin: Any, wait: Any, at_once: int) -> dict[str, float]:
    """Measure any peer: some chains to warm up, some one by one, many at once."""
    for number in range(10):
        wait(begin(number))
    taken = []
    for number in range(ONE_BY_ONE):
        begun = time.perf_counter()
        wait(begin(number))
        taken.append(time.perf_counter() - begun)
    begun = time.perf_counter()
    for found in [begin(number) for number in range(at_once)]:
        wait(found)
    return {"p50": 1000 * median(taken), "rate": at_once / (time.perf_counter() - begun)}


def main() -> None:
    """Measure one peer, in a separate process."""
    name, at_once, port = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    print(json.dumps({"celery": _celery, "dask": _dask, "ray": _ray}[name](at_once, port)))


if __name__ == "__main__":
    main()
