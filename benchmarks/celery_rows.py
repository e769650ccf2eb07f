"""One Celery application on DIDA, beside the same on Celery's prefork worker with two processes and Redis."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from benchmarks import peers
from benchmarks.bench import Bench
from benchmarks.ledger import at_least, at_most
from benchmarks.nodes import chains
from benchmarks.report import Beside, Figure, Row

FOLDER = Path(__file__).with_name("celery_app")
CODE = ("--celery", "celery_load:app", "--path", str(FOLDER))
ROWS = (
    ("rate", "empty tasks, four senders", "/s", at_least(1)),
    ("delay", "delay(), p50", "ms", at_most(3.5)),
    ("get", "delay().get(), p50", "ms", at_most(3)),
)


def _load(url: str, count: int) -> dict[str, float]:
    command = [sys.executable, "celery_load.py", str(count)]
    printed = subprocess.check_output(command, cwd=FOLDER, env={**os.environ, "BENCH_BROKER": url}, timeout=600)
    return dict(json.loads(printed))


@contextmanager
def _on_redis() -> Iterator[str]:
    if not find_spec("redis"):
        raise peers.Missing("pip install redis")
    with peers.redis() as port:
        url = f"redis://127.0.0.1:{port}"
        command = [sys.executable, "-m", "celery", "-A", "celery_load", "worker", "--concurrency", "2"]
        variables = {**os.environ, "BENCH_BROKER": url}
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, cwd=FOLDER, env=variables, stdout=quiet, stderr=quiet) as worker:
            try:
                yield url
            finally:
                worker.terminate()


def celery(bench: Bench) -> Iterator[Row]:
    """DIDA has three storage nodes that sync, and two workers with their default pools."""
    with ExitStack() as stack:
        nodes = chains(3, storage_options=("--membership", "majority"), disks=True, code=CODE, workers=2)
        urls = f"dida://127.0.0.1:{stack.enter_context(nodes).port}", bench.peer(stack, "Celery", _on_redis())
        ours, *theirs = bench.in_turns(*(partial(_load, url, bench.scaled(400)) for url in urls if url))
    bench.note("Celery's Redis neither replicates nor syncs")
    for key, what, unit, target in ROWS:
        beside = (Beside("Celery on Redis", Figure.median([it[key] for it in each], unit), target) for each in theirs)
        yield Row(group="celery", what=what, dida=Figure.median([it[key] for it in ours], unit), beside=tuple(beside))
