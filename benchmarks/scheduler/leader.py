"""The limit of one cluster: what a task costs its leading scheduler, with simulated workers and senders.

`make compare` also loads this module into other clones, so `simulated` uses only what release 0.5 has.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from attrs import frozen

from benchmarks.common.bench import Bench
from benchmarks.common.load import pipelined
from benchmarks.common.nodes import Chains, chains, cpu_seconds
from benchmarks.common.report import Figure, Row
from benchmarks.flows.ledger import at_most, in_turns_row
from benchmarks.scheduler.stand_ins import QUEUE, TASK, Crowd, crowd

WORKERS = 8
PROCESSES = 200
"""Of all workers together."""
STEADY_RATE = 300
"""The tasks per second of the rows that compare two systems at the same load."""
KEEP_RUNS = 100
"""So few that each task displaces an earlier one from the ledger, as on a system that has been running for long."""
MANY = 1000
STANDBYS = ("sc2", "sc3")
TASKS_BEFORE_PACKING = 1500
"""Beyond the newest thousand, which stay unpacked."""


class Cost(NamedTuple):
    """Tasks per second, and the milliseconds of CPU for a task on the leader and the busiest other nodes."""

    rate: float
    leader: float
    storage: float
    standby: float


@frozen
class Simulated:
    """A real scheduler with its archive, three real storage nodes, and stand-ins for the rest."""

    system: Chains
    crowd: Crowd

    def _cpu(self) -> dict[str, float]:
        return {id: cpu_seconds(node.pid) for id, node in self.system.nodes.items()}

    def cost(self, tasks: int, rate: float = 0.0) -> Cost:
        """Send tasks at that rate, or else as fast as they are taken."""
        before = self._cpu()
        rate = self.crowd.call(self.crowd.send(tasks, rate))
        has_standbys = STANDBYS[0] in self.system.nodes
        time.sleep(1.5 if has_standbys else 0.3)  # the archive is written four times a second, and copied once
        each = {id: 1000 * (seconds - before[id]) / tasks for id, seconds in self._cpu().items()}
        standby = max(each.pop(id, 0.0) for id in STANDBYS)
        return Cost(rate, each.pop("sc1"), max(each.values()), standby)

    def idle(self, seconds: float) -> float:
        """Return the leader's milliseconds of CPU in a second without tasks."""
        before = self._cpu()["sc1"]
        time.sleep(seconds)
        return 1000 * (self._cpu()["sc1"] - before) / seconds

    def change(self, lines: Iterable[str]) -> None:
        """Send requests to the scheduler."""
        pipelined(self.system.port, (f"#r {line}" for line in lines), 100, b"#r ok")


@contextmanager
def simulated(workers: int = WORKERS, processes: int = PROCESSES) -> Iterator[Simulated]:
    """Start a system, and warm it up."""
    with tempfile.TemporaryDirectory() as data:
        options = ("--data", data, "--keep-runs", str(KEEP_RUNS))
        with (
            chains(3, *options, workers=0, storage_options=("--membership", "majority"), disks=True) as system,
            crowd(system.port, workers, processes) as stand_ins,
        ):
            it = Simulated(system, stand_ins)
            it.change([f"queue set {QUEUE}"])
            it.cost(10 * KEEP_RUNS)
            yield it


@contextmanager
def simulated_cluster() -> Iterator[Simulated]:
    """Start a system whose leader packs the ended tasks, and whose two standbys copy its archive."""
    with (
        chains(3, "--data", "sc1", workers=0, storage_options=("--membership", "majority"), disks=True) as system,
        crowd(system.port, WORKERS, PROCESSES) as stand_ins,
    ):
        it = Simulated(system, stand_ins)
        it.change([f"queue set {QUEUE}"])
        for id in STANDBYS:
            system.start_scheduler(id, "--data", id)
        it.cost(TASKS_BEFORE_PACKING)
        yield it


def _saturation(bench: Bench, system: Simulated) -> Iterator[Row]:
    (turns,) = bench.in_turns(partial(system.cost, bench.scaled(4000)))
    for what, values, unit in (
        ("Celery's tasks at saturation", [turn.rate for turn in turns], "/s"),
        ("  leader's CPU per task", [turn.leader for turn in turns], "ms"),
        ("  a standby's CPU per task", [turn.standby for turn in turns], "ms"),
        ("  busiest storage node's CPU per task", [turn.storage for turn in turns], "ms"),
    ):
        yield Row(group="scale", what=what, dida=Figure.median(values, unit))


def _idle_queues() -> Iterator[str]:
    return (f"queue set idle{number}" for number in range(MANY - 2))


def _idle_schedules() -> Iterator[str]:
    fields = json.dumps({"operators": [TASK], "every": 86400, "queue": QUEUE})
    return (f"schedule set idle{number} {fields}" for number in range(MANY))


def scale(bench: Bench) -> Iterator[Row]:
    """The cost of a task at saturation, and what idle things and many workers add to it."""

    def steady(system: Simulated) -> float:
        cost = system.cost(bench.scaled(3 * STEADY_RATE), STEADY_RATE)
        if cost.rate < 0.9 * STEADY_RATE:
            bench.note(f"in scale, a system fell behind {STEADY_RATE} tasks a second, so the loads were not the same")
        return cost.leader

    def row(what: str, unit: str, measure: Callable[[Simulated], float], baseline: str, most: float) -> Row:
        other = (baseline, partial(measure, plain), at_most(most))
        return in_turns_row(bench, "scale", what, unit, partial(measure, large), [other])

    bench.note(f"in scale, the workers and senders are simulated; the later rows have {STEADY_RATE} tasks a second")
    with simulated(workers=2) as plain:
        with simulated_cluster() as usual:
            yield from _saturation(bench, usual)
        for things, lines in (("queues", _idle_queues()), ("schedules", _idle_schedules())):
            with simulated(workers=2) as large:
                large.change(lines)
                yield row(f"leader's CPU per task, {MANY:,} idle {things}", "ms", steady, "none", 1.1)
                yield row("  leader's idle CPU", "ms/s", lambda it: it.idle(2 * bench.seconds), "none", 1.3)
        with simulated(workers=200) as large:
            yield row("leader's CPU per task, 200 workers", "ms", steady, "2 workers", 1.2)
