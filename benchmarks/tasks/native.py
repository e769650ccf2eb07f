"""`@dida.task` in the project that `dida init` writes, beside Celery and Dramatiq on a default Redis."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.load import compiled
from benchmarks.common.nodes import listens
from benchmarks.common.report import Row
from benchmarks.flows.ledger import at_least, in_turns_row
from benchmarks.tasks.celery_systems import DIDA, output_of, start_process
from tools.harness.nodes import environment, free_port, until

APPLICATION = Path(__file__).with_name("celery_app") / "native_load.py"
SETTINGS = """
data = "data"
storage-nodes = 1
worker-nodes = 1

[app]
modules = ["native_load"]
"""
WORKERS = {
    "celery": ("-A", "native_load", "worker", "--concurrency", "2"),
    "dramatiq": ("native_load", "--processes", "2"),
}


class Running(NamedTuple):
    """A library's broker and workers."""

    measure: Callable[[str, int], float]
    """Takes one of the application's measurements."""
    pid: int
    """Of the process that has started last."""
    port: int = 0
    """Of the broker, or of DIDA's storage node."""


@contextmanager
def running(library: str, has_slow_syncs: bool = False) -> Iterator[Running]:
    """Start a library's broker and workers. Dask's measurement starts its own.

    With `has_slow_syncs`, each sync takes 2 ms more, and Redis syncs before it replies.
    """
    needed = {"dida": [], "dask": ["distributed"]}.get(library, ["redis", library])
    if not all(map(find_spec, needed)):
        raise peers.Missing(f"pip install {' '.join(needed)}")

    def measure(name: str, count: int) -> float:
        return float(output_of([sys.executable, APPLICATION.name, name, str(count)], folder, variables))

    with ExitStack() as stack:
        folder, port = Path(stack.enter_context(TemporaryDirectory())), free_port()
        shutil.copy(APPLICATION, folder)
        variables = environment({"BENCH_LIBRARY": library, "BENCH_BROKER": f"redis://127.0.0.1:{port}"})
        if library == "dask":
            yield Running(measure, 0)
            return
        more = {"LD_PRELOAD": str(compiled("slowsync", "-shared", "-fPIC"))} if has_slow_syncs else {}
        if library == "dida":
            (folder / "dida.toml").write_text(SETTINGS)
            process = start_process(stack, [*DIDA, "up", "--quiet", "--ports", str(port)], folder, variables | more)
            until("dida up is ready", (folder / ".dida/system.json").exists, peers.TIMEOUT)
        else:
            redis = [peers.find_program("redis-server"), "--bind", "127.0.0.1", "--port", str(port)]
            if has_slow_syncs:
                redis += ["--appendonly", "yes", "--appendfsync", "always"]
            start_process(stack, redis, folder, variables | more)
            until("Redis listens", lambda: listens(port))
            process = start_process(stack, [sys.executable, "-m", library, *WORKERS[library]], folder, variables)
        measure("rate", 25)
        yield Running(measure, process.pid, port)


def native(bench: Bench) -> Iterator[Row]:
    """Every task stores its result. DIDA also syncs and archives."""
    bench.note("a default Redis neither replicates nor syncs")
    with ExitStack() as stack:
        ours = stack.enter_context(running("dida")).measure
        theirs = {name: bench.peer(stack, name, running(name.lower())) for name in ("Celery", "Dramatiq")}
        for what, unit, measurement, count, targets in (
            ("empty tasks, four senders", "/s", "rate", 500, {"Celery": at_least(1.3)}),
            ("a send and its result, p50", "ms", "latency", 50, {}),
            ("a send, senders that arrive at random, p50", "ms", "random_send", 300, {}),
        ):
            arguments = measurement, bench.scaled(count)
            others = [(name, partial(it.measure, *arguments), targets.get(name)) for name, it in theirs.items() if it]
            yield in_turns_row(bench, "native", what, unit, partial(ours, *arguments), others)

    with ExitStack() as stack:
        arguments = "rate", bench.scaled(250)
        ours = stack.enter_context(running("dida", has_slow_syncs=True)).measure
        synced = bench.peer(stack, "Dramatiq", running("dramatiq", has_slow_syncs=True))
        others = [("Dramatiq, Redis syncs", partial(synced.measure, *arguments), None)] if synced else []
        yield in_turns_row(bench, "native", "empty tasks, syncs of 2 ms more", "/s", partial(ours, *arguments), others)
