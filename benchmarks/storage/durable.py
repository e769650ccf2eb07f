"""Storage nodes with data folders, beside the same nodes without, and beside what the disk itself takes."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.common.bench import Bench
from benchmarks.common.load import Load, closed_loop, one_by_one, timed
from benchmarks.common.nodes import populate, storage
from benchmarks.common.report import Beside, Figure, Row

CLIENTS = 50
APPENDS = """
import json, os, sys, time
file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
taken, end = [], time.perf_counter() + float(sys.argv[2])
while time.perf_counter() < end:
    begun = time.perf_counter()
    os.write(file, b"x" * 250)
    os.fdatasync(file)
    taken.append(time.perf_counter() - begun)
print(json.dumps(taken))
"""


def appends(writers: int, seconds: float) -> Load:
    """Append 250 bytes and sync them, again and again, in so many processes at once."""
    with tempfile.TemporaryDirectory() as folder:
        processes = [
            subprocess.Popen(
                [sys.executable, "-c", APPENDS, str(Path(folder, str(number))), str(seconds)], stdout=subprocess.PIPE
            )
            for number in range(writers)
        ]
        taken = [second for process in processes for second in json.loads(process.communicate()[0])]
    return timed(taken)


def _middle(loads: list[Load], what: str) -> float:
    return float(median(getattr(load, what) for load in loads))


def durable(bench: Bench) -> Iterator[Row]:
    """A group of four with disks in turns with one without."""
    with storage(4) as plain, storage(4, disks=True) as disks:
        ports = plain.ports[1], disks.ports[1]
        for port in ports:
            populate(port)
        for verb, line in (("write", "write key%d v"), ("updateif", "updateif key%d v v")):
            without, with_disks, raw = bench.in_turns(
                *(partial(closed_loop, port, CLIENTS, 1, bench.seconds, line) for port in ports),
                partial(appends, 4, bench.seconds / 2),
            )
            sync = _middle(raw, "p50")
            reachable = 1000 * CLIENTS / (_middle(without, "p50") + sync)
            yield Row(
                group="durable",
                what=f"{verb}, 4 nodes with disks, {CLIENTS} × 1",
                dida=Figure(_middle(with_disks, "rate"), "/s"),
                beside=(
                    Beside("without, plus one sync each", Figure(reachable, "/s")),
                    Beside("without", Figure(_middle(without, "rate"), "/s")),
                ),
                more=f"append and sync, four at once: p50 {sync:.3g} ms",
                raw={"without": without, "disks": with_disks, "appends": raw},
            )
        count = int(300 * bench.seconds)
        without, with_disks, raw = bench.in_turns(
            *(partial(one_by_one, port, "write key v", count) for port in ports),
            partial(appends, 1, bench.seconds / 2),
        )
        for name in ("p50", "p99"):
            figures = [_middle(loads, name) for loads in (without, with_disks, raw)]
            yield Row(
                group="durable",
                what=f"one write at a time: what disks add, {name}",
                dida=Figure(figures[1] - figures[0], "ms"),
                beside=(Beside("append and sync", Figure(figures[2], "ms")),),
            )
        reads = [list(_reads_among_writes(bench, port)) for port in ports]
        yield Row(
            group="durable",
            what="read p99 while another client writes",
            dida=Figure(median(reads[1]), "ms", tuple(reads[1])),
            beside=(Beside("without disks", Figure(median(reads[0]), "ms", tuple(reads[0]))),),
        )


def _reads_among_writes(bench: Bench, port: int) -> Iterator[float]:
    """Return the p99 of reads, in ms, for each turn."""
    for _ in range(bench.turns):
        writer = threading.Thread(target=closed_loop, args=(port, 1, 1, bench.seconds, "write busy%d v"))
        writer.start()
        yield closed_loop(port, 10, 1, bench.seconds * 0.8, "read key%d").p99
        writer.join()
