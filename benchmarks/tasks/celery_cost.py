"""The memory and CPU of a large application in the project that `dida init` writes, beside Celery with Redis."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from attrs import evolve

from benchmarks.common.bench import Bench
from benchmarks.common.process_tree import descendants, proc_files, proc_number
from benchmarks.common.report import Beside, Figure, Row, Target
from benchmarks.flows.ledger import at_most, in_turns_row
from benchmarks.tasks.celery_systems import Setup, System, on_dida, on_redis

LARGE = Setup(slots=4, modules=3000)
BASELINE = "Celery on Redis"
ROWS = (
    ("processes", "processes", "", None),
    ("memory", "memory (PSS) of all processes", "MiB", at_most(1.5)),
    ("start", "CPU until all slots are warm", "s", at_most(2.2)),
    ("idle", "idle CPU", "ms/s", at_most(4)),
    ("wakeups", "idle wake-ups", "/s", Target(60, least=False, ratio=False, unit="/s")),
)
OUTBOX_ROWS = (("memory", "memory (PSS) with Django and the outbox", "MiB", at_most(1.1)),)

RowSpec = tuple[str, str, str, Target | None]
"""The key of a measurement, and its row's title, unit and target."""


def _counters(system: System, pattern: str, name: str) -> dict[Path, int]:
    files = proc_files(descendants(system.roots), pattern)
    return {path: proc_number(text, name) for path, text in files if text}


def _footprint(system: System) -> dict[str, float]:
    system.settled_cpu()
    memory = _counters(system, "smaps_rollup", "Pss")
    return {"processes": len(memory), "memory": sum(memory.values()) / 1024}


def _at_rest(bench: Bench, system: System) -> dict[str, float]:
    """Measure a system that has just started. A wake-up is a voluntary context switch of any thread."""
    start = system.settled_cpu()
    time.sleep(2 * bench.seconds)
    switches = partial(_counters, system, "task/*/status", "voluntary_ctxt_switches")
    switches_before, cpu_before = switches(), system.cpu()
    seconds = 4 * bench.seconds
    time.sleep(seconds)
    idle = system.cpu() - cpu_before
    wakeups = sum(count - switches_before.get(thread, 0) for thread, count in switches().items())
    return {**_footprint(system), "start": start, "idle": 1000 * idle / seconds, "wakeups": wakeups / seconds}


def _cpu_per_task(bench: Bench, system: System) -> float:
    before, count = system.settled_cpu(), bench.scaled(12)
    system.measure("latency", count)
    return 1000 * (system.settled_cpu() - before) / count


def _one_at_a_time(
    bench: Bench, setup: Setup, measure: Callable[[System], dict[str, float]], rows: Iterable[RowSpec]
) -> Iterator[Row]:
    """Memory is measured with one side running at a time, so that the two share no pages."""
    ours, theirs = [], []
    for _ in range(bench.turns):
        with on_dida(setup) as system:
            ours.append(measure(system))
        with ExitStack() as stack:
            if peer := bench.peer(stack, "Celery", on_redis(setup)):
                theirs.append(measure(peer))
    for key, what, unit, target in rows:
        figure, *others = (Figure.median([turn[key] for turn in side], unit) for side in (ours, theirs) if side)
        beside = tuple(Beside(BASELINE, other) for other in others)
        applies = target is not None and (bool(beside) or not target.ratio)
        yield Row(group="cost", what=what, dida=figure, beside=beside, target=target if applies else None)


def cost(bench: Bench) -> Iterator[Row]:
    """Measure the application at rest, with the outbox, and with a new process for each task."""
    yield from _one_at_a_time(bench, LARGE, partial(_at_rest, bench), ROWS)
    yield from _one_at_a_time(bench, evolve(LARGE, outbox=True), _footprint, OUTBOX_ROWS)

    setup = evolve(LARGE, tasks_per_child=1)
    with on_dida(setup) as system, ExitStack() as stack:
        peer = bench.peer(stack, "Celery", on_redis(setup))
        baseline = [(BASELINE, partial(_cpu_per_task, bench, peer), at_most(1.5))] if peer else []
        what = "CPU per task, each in a new process"
        yield in_turns_row(bench, "cost", what, "ms", partial(_cpu_per_task, bench, system), baseline)
