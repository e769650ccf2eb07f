"""What a backup costs the jobs that run meanwhile, and how much a second one saves."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event

from benchmarks.bench import Bench
from benchmarks.ledger import in_turns_row, job_rate
from benchmarks.load import LoadFailed
from benchmarks.nodes import Chains, chains
from benchmarks.report import Beside, Figure, Row
from dida.blobs.store import prepare, store_at
from tools.harness.nodes import environment


def _back_up(system: Chains, dest: Path, is_first: bool) -> float:
    """Return the seconds that the command takes."""
    if is_first:
        shutil.rmtree(dest, ignore_errors=True)
    words = [sys.executable, "-m", "dida.cli.main", "backup", "create", str(dest), f"--url=127.0.0.1:{system.port}"]
    begun = time.perf_counter()
    ended = subprocess.run(words, env=environment({}), capture_output=True, text=True, timeout=600, check=False)
    if ended.returncode:
        raise LoadFailed(ended.stderr)
    return time.perf_counter() - begun


def _rate_during_backups(system: Chains, dest: Path, jobs: int) -> float:
    """Full backups follow each other for as long as the jobs take."""
    done = Event()

    def keep_backing_up() -> None:
        while not done.is_set():
            _back_up(system, dest, is_first=True)

    with ThreadPoolExecutor(1) as thread:
        backups = thread.submit(keep_backing_up)
        try:
            return job_rate(system, jobs)
        finally:
            done.set()
            backups.result()


def backup(bench: Bench) -> Iterator[Row]:
    """Three storage nodes with disks, and a blob store of 1 GiB at the full scale."""
    mebibytes = min(1024, bench.scaled(1024))
    with tempfile.TemporaryDirectory() as folder:
        dest = Path(folder, "backups")
        store = store_at(prepare(f"{folder}/blobs"))
        for _ in range(mebibytes):
            store.put_file([os.urandom(2**20)], "")
        options = ("--data", "sc1", "--blobs", store.where)
        with chains(3, *options, storage_options=("--membership", "majority"), disks=True) as system:
            first, second = bench.in_turns(*(partial(_back_up, system, dest, is_first) for is_first in (True, False)))
            beside = Beside("the first", Figure.median(first, "s"))
            what = f"second backup, {mebibytes:,} MiB of unchanged blobs"
            yield Row(group="backup", what=what, dida=Figure.median(second, "s"), beside=(beside,))
            jobs = bench.scaled(4000)
            without = ("no backup", partial(job_rate, system, jobs))
            during = partial(_rate_during_backups, system, dest, jobs)
            yield in_turns_row(bench, "backup", "queued jobs finished during a backup", "/s", during, [without])
