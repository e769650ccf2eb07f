"""The memory and the start of DIDA's own processes, with a tiny application, beside the clone of `--with`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.common import peers
from benchmarks.common.bench import Bench
from benchmarks.common.nodes import cpu_seconds
from benchmarks.common.process_tree import descendants, proc_files, proc_number
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_most
from benchmarks.tasks.celery_systems import start_process
from tools.harness.nodes import ROOT, environment, free_port, until

SETTINGS = 'storage-nodes = 1\nworker-nodes = 1\ndata = "data"\n[app]\nmodules = ["tiny"]\n'
APPLICATION = "import dida\n\n@dida.task\ndef nothing() -> None: ...\n"
NODE = b"dida.machine.pcs.launch"


class Cost(NamedTuple):
    """The PSS in MiB of `dida up`, the PCS and the four nodes, and the CPU seconds of all processes until ready."""

    memory: float
    cpu: float


def _cost_in(clone: Path, python: str) -> Cost:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        (folder / "dida.toml").write_text(SETTINGS)
        (folder / "tiny.py").write_text(APPLICATION)
        command = (python, "-m", "dida.cli.main", "up", "--quiet", "--ports", str(free_port()))
        root = start_process(stack, command, folder, environment({"PYTHONPATH": str(clone)})).pid
        until("dida up is ready", (folder / ".dida/system.json").exists, peers.TIMEOUT)

        cpu = cpu_seconds(root)
        nodes = (pid for pid in descendants([root]) if NODE in Path(f"/proc/{pid}/cmdline").read_bytes())
        files = proc_files([root, *nodes], "smaps_rollup")
        return Cost(sum(proc_number(text, "Pss") for _, text in files) / 1024, cpu)


def own_cost(bench: Bench) -> Iterator[Row]:
    """One system runs at a time, so that the two share no pages. Both need the `tls` extra, and leave TLS off."""
    sides = [partial(_cost_in, ROOT, sys.executable)]
    if other := bench.old_clone:
        sides.append(partial(_cost_in, other, str(other / ".venv/bin/python")))
    else:
        bench.note("own-cost has no baseline: name an older clone with WITH=DIRECTORY")
    costs = bench.in_turns(*sides)

    rows = (("memory", "memory (PSS) of DIDA's six processes", "MiB", 0.85), ("cpu", "CPU time of dida up", "s", 0.9))
    for field, what, unit, most in rows:
        ours, *others = (Figure.median([getattr(cost, field) for cost in side], unit) for side in costs)
        beside = tuple(Beside("the other clone", figure, at_most(most)) for figure in others)
        yield Row(group="own-cost", what=what, dida=ours, beside=beside)
