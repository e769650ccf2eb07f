"""The speed of Celery's tasks on one and on three storage nodes, beside prefork on Redis. Each has two processes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial

from benchmarks.common.bench import Bench
from benchmarks.common.report import Beside, Figure, Row, Target
from benchmarks.flows.ledger import at_least, at_most
from benchmarks.tasks.celery_systems import Setup, System, on_dida, on_redis

DEFAULT, SYNCING = "default Redis", "syncing Redis"
REDIS_OPTIONS = {DEFAULT: (), SYNCING: ("--appendonly", "yes", "--appendfsync", "always")}


def _dida(stack: ExitStack, setup: Setup) -> list[System]:
    return [
        stack.enter_context(on_dida(setup, "--storage-nodes", nodes, "--worker-nodes", "1")) for nodes in ("1", "3")
    ]


def _redis(bench: Bench, stack: ExitStack, setup: Setup, baseline: str) -> list[System]:
    system = bench.peer(stack, "Celery", on_redis(setup, *REDIS_OPTIONS[baseline]))
    return [system] if system else []


def _rows(what: str, figures: Sequence[Figure], baseline: str, target: Target) -> Iterator[Row]:
    one, three, *redis = figures
    yield Row(group="celery", what=what, dida=one, beside=tuple(Beside(baseline, each, target) for each in redis))
    beside = tuple(Beside(baseline, each) for each in redis)
    yield Row(group="celery", what="  with three storage nodes", dida=three, beside=beside)


def celery(bench: Bench) -> Iterator[Row]:
    """DIDA syncs and archives in every row. The targets are for one storage node."""

    def rates(what: str, baseline: str, count: int, seconds: float, targets: tuple[float, float]) -> Iterator[Row]:
        for acks_late, least in zip((False, True), targets, strict=True):
            arguments = (bench.scaled(count), seconds, acks_late)
            sides = bench.in_turns(*(partial(each.measure, "rate", *arguments) for each in ours + theirs[baseline]))
            figures = [Figure.median([turn["rate"] for turn in side], "/s") for side in sides]
            yield from _rows(f"{what}, acks_late" if acks_late else what, figures, baseline, at_least(least))

    bench.note("a default Redis neither replicates nor syncs; the syncing one has appendfsync always")
    with ExitStack() as stack:
        setup = Setup(slots=2)
        ours = _dida(stack, setup)
        theirs = {DEFAULT: _redis(bench, stack, setup, DEFAULT)}
        yield from rates("empty tasks", DEFAULT, 150, 0, (0.45, 0.55))
        sides = bench.in_turns(*(partial(each.measure, "latency", bench.scaled(80)) for each in ours + theirs[DEFAULT]))
        for call, most in (("delay()", 3.7), ("delay().get()", 3.9)):
            figures = [Figure.median([turn[call] for turn in side], "ms") for side in sides]
            yield from _rows(f"{call}, p50", figures, DEFAULT, at_most(most))
    with ExitStack() as stack:
        setup = Setup(slots=2, slow_syncs=True)
        ours = _dida(stack, setup)
        theirs = {baseline: _redis(bench, stack, setup, baseline) for baseline in REDIS_OPTIONS}
        yield from rates("empty tasks, syncs +2 ms", SYNCING, 30, 0, (1, 1.5))
        yield from rates("tasks of 10 ms, syncs +2 ms", DEFAULT, 16, 0.01, (0.4, 0.65))
        yield from rates("tasks of 100 ms, syncs +2 ms", DEFAULT, 4, 0.1, (0.8, 0.9))
