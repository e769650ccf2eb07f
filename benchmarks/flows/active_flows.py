"""What a batch of more than 2,000 active workflows costs on one worker.

With `WITH=DIRECTORY`, another clone is measured in alternating turns. Each turn runs this file as a program in its
clone, so the file may import only what older clones have too.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from attrs import evolve

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed, pipelined
from benchmarks.common.nodes import Chains, chains, end_what_was_started
from benchmarks.common.report import Beside, Figure, Row, Target
from benchmarks.flows.ledger import at_most, cpu_of, queue_depth
from tools.harness.netcat import Netcat
from tools.harness.nodes import ROOT, until

APP = ("--modules", "counted_flows", "--path", str(Path(__file__).with_name("batch_app")))
FLOWS = 2600
STEPS = 12
DEADLINE_SECONDS = 600


class Batch(NamedTuple):
    """So many workflows with one input, which each make so many calls."""

    flow: str
    input: str
    flows: int
    steps: int


BATCHES = {
    "small": Batch("counted", str(STEPS), FLOWS, STEPS),
    "large": Batch("holding", "x" * 40_000, 5000, 5),
}


class Cost(NamedTuple):
    """How often the code has passed each call on average, the CPU seconds of all nodes, and the runner's peak MiB."""

    passes: float
    cpu: float
    memory: float


def _output(reply: str) -> str:
    if not reply.startswith("#r ok done "):
        raise LoadFailed(reply)
    return reply.split()[3]


def _has_ended(system: Chains) -> bool:
    time.sleep(0.5)  # frequent questions would add to the leader's CPU time
    return not queue_depth(system)


def _run_batch(batch: Batch) -> Cost:
    wait = f'{{"wait": {DEADLINE_SECONDS}}}'
    with (
        chains(1, workers=1, storage_options=("--membership", "majority"), disks=True, code=APP) as system,
        Netcat(system.port, timeout=DEADLINE_SECONDS) as node,
    ):
        _output(node.ask(f"#r run 0 counted {wait}"))

        before = cpu_of(system)
        pipelined(system.port, [f"#r run {batch.input} {batch.flow}"] * batch.flows, 500, b"#r ok")
        until("the batch has ended", partial(_has_ended, system), DEADLINE_SECONDS)
        cpu = cpu_of(system) - before

        passes = int(_output(node.ask(f"#r run 0 passes {wait}")))
        memory = int(_output(node.ask(f"#r run 0 peak_kib {wait}"))) / 1024
    if passes < batch.flows * batch.steps:
        raise LoadFailed(f"the runner has counted only {passes} calls")
    # A few flows replay because the answer to a turn came late, which has nothing to do with their number.
    return Cost(round(passes / (batch.flows * batch.steps), 2), cpu, memory)


def _cost_in(clone: Path, python: str, batch: str) -> Cost:
    environment = os.environ | {"PYTHONPATH": str(clone)}
    words = [python, "-P", str(ROOT / "benchmarks" / "in_clone.py"), __file__, batch]
    ended = subprocess.run(words, cwd=clone, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if ended.returncode:
        raise LoadFailed(f"the batch has failed in {clone}")
    return Cost(*map(float, ended.stdout.split()))


def _costs(bench: Bench, batch: str) -> list[list[Cost]]:
    """Each turn has a fresh system with one storage node. A batch is long, so this takes a third of the turns."""
    sides = [partial(_cost_in, ROOT, sys.executable, batch)]
    if other := bench.old_clone:
        sides.append(partial(_cost_in, other, str(other / ".venv/bin/python"), batch))
    else:
        bench.note("a batch of flows has no baseline: name an older clone with WITH=DIRECTORY")
    return evolve(bench, turns=max(1, bench.turns // 3)).in_turns(*sides)


def large_flows(bench: Bench) -> Iterator[Row]:
    """Measure a batch that exceeds the memory in which a runner keeps workflows."""
    costs = _costs(bench, "large")
    rows = (
        ("passes", "5,000 flows of 40 kB: passes per call", ""),
        ("memory", "  the runner's peak memory", "MiB"),
        ("cpu", "  CPU time", "s"),
    )
    for field, what, unit in rows:
        ours, *others = (Figure.median([getattr(cost, field) for cost in side], unit) for side in costs)
        beside = tuple(Beside("the other clone", figure) for figure in others)
        yield Row(group="large-flows", what=what, dida=ours, beside=beside)


def active_flows(bench: Bench) -> Iterator[Row]:
    """Measure a batch of small workflows, which all fit."""
    costs = _costs(bench, "small")

    ours, *others = (Figure.median([cost.passes for cost in side], "") for side in costs)
    beside = tuple(Beside("the other clone", figure) for figure in others)
    what = f"{FLOWS:,} flows of {STEPS} steps: passes per call"
    yield Row(group="active-flows", what=what, dida=ours, beside=beside, target=Target(1, least=False, ratio=False))

    ours, *others = (Figure.median([cost.cpu for cost in side], "s") for side in costs)
    beside = tuple(Beside("the other clone", figure, at_most(1.1)) for figure in others)
    yield Row(group="active-flows", what=f"{FLOWS:,} flows of {STEPS} steps: CPU time", dida=ours, beside=beside)


if __name__ == "__main__":
    end_what_was_started()
    print(*_run_batch(BATCHES[sys.argv[1]]))
