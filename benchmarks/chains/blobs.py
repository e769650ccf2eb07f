"""What large values and files cost, with a directory as the blob store."""

from __future__ import annotations

import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import dida
from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import chains
from benchmarks.common.report import Figure, Row
from benchmarks.flows.ledger import OPERATORS, in_turns_row

MIB = 2**20
VALUE_MIB = 50
FILE_MIB = 1024


def _family(pid: int) -> list[int]:
    """Return a process and its descendants, such as a worker's runners."""
    children: list[int] = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            children += map(int, file.read_text().split())
    return [pid, *(each for child in children for each in _family(child))]


def _peak(pid: int, reset: bool = False) -> float:
    """Return the sum of the highest resident MiB of a family's processes since the last reset."""
    total = 0
    for each in _family(pid):
        with suppress(OSError):
            if reset:
                Path(f"/proc/{each}/clear_refs").write_text("5")
            total += sum(map(int, re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{each}/status").read_text())))
    if not total:
        raise LoadFailed(f"cannot read the peak memory of process {pid}")
    return total / 1024


def _growth_row(what: str, growth: dict[str, float]) -> Row:
    more = ", ".join(f"{id} {size:.1f}" for id, size in growth.items())
    return Row(group="blobs", what=what, dida=Figure(max(growth.values()), "MiB"), more=more)


def blobs(bench: Bench) -> Iterator[Row]:
    """A value from one step to the next beside a plain file, and the peak memory of the nodes."""

    def passed() -> float:
        begun = time.perf_counter()
        if (outcome := d.run(VALUE_MIB, ["produce", "consume"]).result()).output != str(len(value)):
            raise LoadFailed(f"the value has not arrived: {outcome.reason}")
        return 1000 * (time.perf_counter() - begun)

    def plain_file() -> float:
        path, begun = Path(folder, "plain"), time.perf_counter()
        with path.open("wb") as file:
            file.write(value)
            file.flush()
            os.fsync(file.fileno())
        path.read_bytes()
        took = time.perf_counter() - begun
        path.unlink()
        return 1000 * took

    value, code = os.urandom(VALUE_MIB * MIB), ("--modules", "large", "--path", str(OPERATORS))
    with (
        tempfile.TemporaryDirectory() as folder,
        chains(3, "--blobs", f"{folder}/blobs", workers=1, disks=True, code=code) as system,
        dida.connect(f"localhost:{system.port}") as d,
    ):
        d.call("stream", 1)
        worker, mib = system.nodes["w1"].pid, min(FILE_MIB, bench.scaled(FILE_MIB))
        before = _peak(worker, reset=True)
        if d.call("stream", mib) != mib * MIB:
            raise LoadFailed("the blob has not been read whole")
        streaming = _growth_row(f"worker's growth, a Blob of {mib:,} MiB", {"w1": _peak(worker) - before})

        others = {id: (node.pid, _peak(node.pid, reset=True)) for id, node in system.nodes.items() if id != "w1"}
        passed()
        file = ("write, sync and read a file", plain_file)
        yield in_turns_row(bench, "blobs", f"{VALUE_MIB} MiB from one step to the next", "ms", passed, [file])
        growth = {id: _peak(pid) - before for id, (pid, before) in others.items()}
        yield _growth_row("growth of storage and scheduler meanwhile", growth)
        yield streaming
