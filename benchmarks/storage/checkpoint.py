"""The memory of the process that folds a storage node's log into its checkpoint."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed, pipelined
from benchmarks.common.nodes import storage
from benchmarks.common.process_tree import descendants, proc_files, proc_number
from benchmarks.common.report import Figure, Row, Target

RECORD_BYTES = 900_000
RECORDS = 150
QUIET_SECONDS = 1.0
"""The log counts as folded in once no checkpoint process has been seen for this long."""


def _peak_kib(node: int) -> int:
    """Return the peak resident memory of the node's checkpoint process, or 0 if none is running."""
    commands = proc_files(descendants([node]), "cmdline")
    pids = [int(path.parent.name) for path, words in commands if "dida.storage.disk.checkpoint" in words]
    return max((proc_number(text, "VmHWM") for _, text in proc_files(pids, "status")), default=0)


def peak_mib(*options: str) -> float:
    """Write large records to a fresh node with these options, and return the peak of its checkpoint processes."""
    writes = (f"write key{number} {'x' * RECORD_BYTES}" for number in range(RECORDS))
    peak = 0
    with storage(1, *options, disks=True) as cluster, ThreadPoolExecutor(1) as thread:
        writing = thread.submit(pipelined, cluster.ports[1], writes, 1)
        busy_at = time.monotonic()
        while time.monotonic() < busy_at + QUIET_SECONDS:
            time.sleep(0.01)
            current = _peak_kib(cluster.nodes[1].pid)
            peak = max(peak, current)
            if current or not writing.done():
                busy_at = time.monotonic()
        writing.result()

    if not peak:
        raise LoadFailed("no checkpoint process was seen")
    return peak / 1024


def checkpoint(bench: Bench) -> Iterator[Row]:
    """Each turn has a fresh node."""
    (peaks,) = bench.in_turns(peak_mib)
    target = Target(150, least=False, ratio=False, unit="MiB")
    what = "checkpoint process, records of 900 kB"
    yield Row(group="checkpoint", what=what, dida=Figure.median(peaks, "MiB"), target=target)
