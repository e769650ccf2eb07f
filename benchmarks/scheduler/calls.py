"""The Python calls that a flow and a queued job take in all nodes and runners, a figure with little noise.

`python -m benchmarks.scheduler.calls` prints it, and with `--top N` also the functions that are called most often.
`make compare` runs this file in another clone, so it uses only what release 0.3 has.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import repeat
from pathlib import Path
from unittest.mock import patch

from benchmarks.common.bench import Bench
from benchmarks.common.load import pipelined
from benchmarks.common.nodes import RUN_DEADLINE
from benchmarks.common.report import Figure, Row
from benchmarks.flows.ledger import AT_ONCE, durable_system, job_rate
from tools.harness.nodes import ROOT, environment

FLOW = f'#r run 3 in_a_row {{"wait": {RUN_DEADLINE}}}'


def _collect(folder: str, runs: int = 1) -> dict[str, float]:
    """Return the calls of each function since the last time, for one of so many runs."""
    total: Counter[str] = Counter()
    for path in Path(folder).iterdir():
        with socket.socket(socket.AF_UNIX) as connection, suppress(ConnectionRefusedError):  # its process has ended
            connection.settimeout(RUN_DEADLINE)
            connection.connect(str(path))
            with connection.makefile() as counts:
                total.update(json.load(counts))
    return {function: count / runs for function, count in total.most_common()}


def count(flows: int = 500) -> dict[str, dict[str, float]]:
    """Return the calls of each function for one flow of three steps, and for one job."""

    def counting(more: Mapping[str, str] | None = None) -> dict[str, str]:
        path = f"{ROOT}{os.pathsep}{Path(__file__).with_name('counting')}"
        return environment(more) | {"PYTHONPATH": path, "CALL_COUNTS": folder}

    with (
        tempfile.TemporaryDirectory() as folder,
        patch("tools.harness.nodes.environment", counting),
        durable_system() as system,
    ):
        _collect(folder)
        pipelined(system.port, repeat(FLOW, flows), AT_ONCE, b"#r ok done")
        of_flow = _collect(folder, flows)
        job_rate(system, 4 * flows)
        return {"flow": of_flow, "job": _collect(folder, 4 * flows)}


def calls(bench: Bench) -> Iterator[Row]:
    """A generator or a coroutine counts each time that it is resumed."""
    counted = count(bench.scaled(500))
    for name, what in (
        ("flow", f"Python calls per flow, {AT_ONCE} at once"),
        ("job", "Python calls per queued job"),
    ):
        yield Row(group="calls", what=what, dida=Figure(sum(counted[name].values()), "calls"))


def main() -> None:
    """Print a line for each kind of run."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("--top", type=int, default=0, help="number of functions to list")
    top = options.parse_args().top
    for name, functions in count().items():
        print(name, round(sum(functions.values())))
        for function, number in list(functions.items())[:top]:
            print(f"{number:8.1f} {function.removeprefix(f'{ROOT}/')}")


if __name__ == "__main__":
    main()
