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

import dida
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import Chains, chains
from benchmarks.common.report import Row
from benchmarks.flows.ledger import in_turns_row, job_rate
from dida.blobs.store import prepare, store_at
from tools.harness.nodes import environment


def _timed(python: str, *words: str) -> float:
    """Return the seconds that `dida backup` takes, in the release that `python` has."""
    command = [python, "-I", "-m", "dida.cli.main", "backup", *words]
    begun = time.perf_counter()
    ended = subprocess.run(command, env=environment({}), capture_output=True, text=True, timeout=600, check=False)
    if ended.returncode:
        raise LoadFailed(ended.stderr)
    return time.perf_counter() - begun


def _back_up(system: Chains, dest: Path, is_first: bool, python: str = sys.executable) -> float:
    if is_first:
        shutil.rmtree(dest, ignore_errors=True)
    return _timed(python, "create", str(dest), f"--url=127.0.0.1:{system.port}")


def _verify(dest: Path, python: str = sys.executable) -> float:
    return _timed(python, "verify", str(dest), "--at", "1")


def _keep_files(system: Chains, count: int) -> None:
    with dida.connect(f"localhost:{system.port}") as d:
        for number in range(count):
            d.state.set(f"file/{number}", d.blobs.put(os.urandom(2000), keep=True))


def _commands(bench: Bench, system: Chains, dest: Path, contents: str) -> Iterator[Row]:
    """Time the commands, beside those of the older clone if there is one."""
    commands = {
        f"first backup, {contents}": partial(_back_up, system, dest, True),
        "second backup, all unchanged": partial(_back_up, system, dest, False),
        "verifying a backup": partial(_verify, dest),
    }
    for what, command in commands.items():
        older = (
            [("older clone", partial(command, str(bench.old_clone / ".venv/bin/python")))] if bench.old_clone else []
        )
        yield in_turns_row(bench, "backup", what, "s", command, older)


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
    """Three storage nodes with disks, and a blob store of 1 GiB and 2,000 kept files at the full scale."""
    mebibytes = min(1024, bench.scaled(1024))
    with tempfile.TemporaryDirectory() as folder:
        dest = Path(folder, "backups")
        store = store_at(prepare(f"{folder}/blobs"))
        for _ in range(mebibytes):
            store.put_file([os.urandom(2**20)], "")
        options = ("--data", "sc1", "--blobs", store.where)
        with chains(3, *options, storage_options=("--membership", "majority"), disks=True) as system:
            _keep_files(system, files := bench.scaled(2000))
            yield from _commands(bench, system, dest, f"{mebibytes:,} MiB and {files:,} kept files")
            jobs = bench.scaled(4000)
            without = ("no backup", partial(job_rate, system, jobs))
            during = partial(_rate_during_backups, system, dest, jobs)
            yield in_turns_row(bench, "backup", "queued jobs finished during a backup", "/s", during, [without])
