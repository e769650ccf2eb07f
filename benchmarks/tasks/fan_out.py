"""One script that sends many tasks, with `dida.bulk()` and `task.map`, beside Dramatiq, Celery and Dask."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from benchmarks.common.bench import Bench
from benchmarks.common.nodes import cpu_seconds
from benchmarks.common.report import Beside, Figure, Row
from benchmarks.flows.ledger import at_least, at_most, in_turns_row
from benchmarks.tasks.celery_systems import Setup, System, on_dida
from benchmarks.tasks.native import Running, running

GROUP = "fan-out"
TASKS = 4000


def fan_out(bench: Bench) -> Iterator[Row]:
    """Every task stores its result, and a map reads them all."""
    bench.note("a default Redis neither replicates nor syncs, and Dask stores nothing")
    yield from _beside_peers(bench)
    yield from _with_slow_syncs(bench)
    yield from _at_scale(bench)
    yield _resumed(bench)


def _beside_peers(bench: Bench) -> Iterator[Row]:
    count = bench.scaled(TASKS)
    with ExitStack() as stack:
        ours = stack.enter_context(running("dida"))
        theirs = {name: bench.peer(stack, name, running(name.lower())) for name in ("Dramatiq", "Celery", "Dask")}
        for what, measurement, targets in (
            ("sending in dida.bulk()", "sending", {"Dramatiq": 1.1}),
            ("task.map to the last result", "fan_out", {"Dramatiq": 1.0, "Celery": 2.0, "Dask": 1.5}),
        ):
            others = [
                (name, partial(peer.measure, measurement, count), at_least(target))
                for name, target in targets.items()
                if (peer := theirs[name])
            ]
            yield in_turns_row(bench, GROUP, what, "/s", partial(ours.measure, measurement, count), others)


def _with_slow_syncs(bench: Bench) -> Iterator[Row]:
    many, few = bench.scaled(TASKS), bench.scaled(TASKS // 8)
    with running("dida", has_slow_syncs=True) as system:
        loop = ("a plain loop", partial(system.measure, "sending_one_by_one", few), at_least(6))
        bulk = partial(system.measure, "sending", many)
        yield in_turns_row(bench, GROUP, "bulk(), 2 ms more for each sync", "/s", bulk, [loop])

    with on_dida(Setup(slots=2, slow_syncs=True)) as celery:
        loop = ("a plain loop", partial(_rate, celery, few, False), at_least(3))
        yield in_turns_row(bench, GROUP, "  of Celery's tasks", "/s", partial(_rate, celery, many, True), [loop])


def _rate(system: System, count: int, together: bool) -> float:
    return system.measure("sending", count, together)["rate"]


def _at_scale(bench: Bench) -> Iterator[Row]:
    """Each size gets a new system, and one turn."""
    costs = []
    for count in (bench.backlog, bench.backlog // 10):
        with running("dida") as system:
            before = _cpu(system)
            memory = system.measure("peak_memory", count)
            costs.append((Figure(1000 * (_cpu(system) - before) / count, "ms"), Figure(memory, "MiB")))
    (cpu, peak), (smaller_cpu, smaller_peak) = costs
    tenth = "a tenth as many"
    what = f"a map of {bench.backlog:,}, CPU time for an item"
    yield Row(group=GROUP, what=what, dida=cpu, beside=(Beside(tenth, smaller_cpu, at_most(1.15)),))
    yield Row(group=GROUP, what="  the sender's memory", dida=peak, beside=(Beside(tenth, smaller_peak, at_most(1.1)),))


def _resumed(bench: Bench) -> Row:
    costs = []
    for count in (bench.backlog, bench.backlog // 10):
        with running("dida") as system:
            system.measure("named_map", count)
            before = _cpu(system)
            system.measure("named_map", count)
            costs.append(Figure(1000 * (_cpu(system) - before) / count, "ms"))
    what = f"a resumed map of {bench.backlog:,} with item_key, CPU time for an item"
    return Row(group=GROUP, what=what, dida=costs[0], beside=(Beside("a tenth as many", costs[1], at_most(1.15)),))


def _cpu(system: Running) -> float:
    """Return the seconds of the system's processes, and of the senders that have ended."""
    senders = resource.getrusage(resource.RUSAGE_CHILDREN)
    return cpu_seconds(system.pid) + senders.ru_utime + senders.ru_stime
