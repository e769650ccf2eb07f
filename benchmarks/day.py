"""Memory and disk after a day's Celery tasks, in the project that `dida init` writes."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from secrets import token_hex

from attrs import asdict, frozen

from benchmarks.bench import Bench
from benchmarks.celery_systems import Setup, System, on_dida, on_redis
from benchmarks.ledger import at_most
from benchmarks.load import LoadFailed, pipelined
from benchmarks.process_tree import descendants, proc_files, proc_number
from benchmarks.report import Beside, Figure, Row, Target
from benchmarks.stand_ins import submission
from tools.harness.netcat import ask, object_of
from tools.harness.nodes import until

SETUP = Setup(slots=4)
BACKLOG = 400
"""At most twice as many tasks are waiting."""
SAMPLES = 50
EARLY_SAMPLE = 15
"""The number of the sample with which the last one is compared."""
ALL_KEPT = 80_000
"""So many of these tasks fit into the ledger, with their results, before retention drops any."""
LEVEL = 300_000
"""After so many tasks, nothing but the archive may grow any more."""
CHECKPOINT = "checkpoint"
KINDS = {
    "dida-scheduler": "scheduler",
    "dida-storage": "storage",
    "dida.storage.disk.writer": "log writer",
    "dida.storage.disk.checkpoint": CHECKPOINT,
    "dida-worker": "worker",
    "dida.worker.runner": "pool",
    "dida-http": "gateway",
    "dida-pcs": "PCS",
    "dida.cli.main": "supervisor",
    "redis-server": "Redis",
    "celery_load\0worker": "Celery's worker",
}
"""What a process is called here, by a part of its command line."""


@frozen
class Sample:
    """A system after so many tasks. Sizes are in MiB."""

    tasks: int
    seconds: float
    resident: dict[str, float]
    """The resident memory of each kind of process."""
    pids: list[int]
    total: float
    """The memory (PSS) of all processes, in which shared pages count once."""
    directory: float
    """The project's files apart from the archive: the data directory and the nodes' logs."""
    archive: float

    def __str__(self) -> str:
        sizes = {**self.resident, "PSS": self.total, "directory": self.directory, "archive": self.archive}
        listed = ", ".join(f"{name} {size:.1f}" for name, size in sizes.items())
        return f"{self.tasks:,} tasks in {self.seconds:.0f} s: {listed} MiB"


def _kinds(system: System) -> dict[int, str]:
    """Return the kind of each process. One that has ended has no command line."""
    return {
        int(path.parent.name): next((kind for part, kind in KINDS.items() if part in command), "others")
        for path, command in proc_files(descendants(system.roots), "cmdline")
        if command
    }


def _sample(system: System, tasks: int, seconds: float) -> Sample:
    kinds = _kinds(system)
    resident: Counter[str] = Counter()
    total = 0
    for path, text in proc_files(kinds, "smaps_rollup"):
        resident[kinds[int(path.parent.name)]] += proc_number(text, "Rss")
        total += proc_number(text, "Pss")
    directory = archive = 0
    for file in Path(f"/proc/{system.roots[0]}/cwd").resolve().rglob("*"):
        with suppress(FileNotFoundError):  # a checkpoint has just removed it
            if file.name.startswith("history.sqlite"):
                archive += file.stat().st_size
            else:
                directory += file.stat().st_size
    by_kind = {kind: size / 1024 for kind, size in resident.items()}
    return Sample(tasks, seconds, by_kind, sorted(kinds), total / 1024, directory / 2**20, archive / 2**20)


def _send_lines(system: System, tasks: int) -> None:
    """Run the tasks that Celery's side gets, but send their lines directly, which saves time."""

    def open_runs() -> int:
        time.sleep(0.25)
        status = object_of(ask(port, "status"))
        if status["failed"]:
            raise LoadFailed(f"{status['failed']} tasks have failed")
        return int(status["going_on"])

    port, sender = int(system.url.rpartition(":")[2]), token_hex(8)
    for first in range(0, tasks, BACKLOG):
        orders = range(first, min(first + BACKLOG, tasks))
        lines = (submission(f"{sender}:{n}", "load.confirm", n, f"user{n}@example.com", language="de") for n in orders)
        pipelined(port, (f"#r {line}" for line in lines), 100, b"#r ok")
        until("the backlog has shrunk", lambda: open_runs() <= BACKLOG, 300)
    until("all tasks have ended", lambda: not open_runs(), 300)


def _samples(who: str, system: System, send: Callable[[int], object], count: int, tasks_each: int) -> list[Sample]:
    """Send tasks in so many rounds, and print a sample after each. Those that are compared wait for a checkpoint."""
    samples = []
    began = time.monotonic()
    for number in range(1, count + 1):
        send(tasks_each)
        if number in (EARLY_SAMPLE, count):
            until("the checkpoint has ended", lambda: CHECKPOINT not in _kinds(system).values(), 300)
        samples.append(_sample(system, number * tasks_each, time.monotonic() - began))
        print(f"{who}: {samples[-1]}", file=sys.stderr, flush=True)
    return samples


def _growth(samples: list[Sample]) -> Row:
    """It counts from the first sample, by which the caches are full."""
    first = samples[0]
    last = next((each for each in reversed(samples[1:]) if each.tasks <= ALL_KEPT), samples[1])
    scheduler, storage = (
        1024 * (last.resident[kind] - first.resident[kind]) / (last.tasks - first.tasks)
        for kind in ("scheduler", "storage")
    )
    return Row(
        group="day",
        what="scheduler and storage, for each ended task",
        dida=Figure(scheduler + storage, "KiB"),
        target=Target(3, least=False, ratio=False, unit="KiB"),
        more=f"scheduler {scheduler:.2f}, storage {storage:.2f}; from {first.tasks:,} to {last.tasks:,} tasks",
        raw={"samples": [asdict(each) for each in samples]},
    )


def _levels(early: Sample, late: Sample) -> Iterator[Row]:
    def row(what: str, before: float, after: float, must_be_level: bool = True) -> Row:
        beside = (Beside(f"after {early.tasks:,}:", Figure(before, "MiB")),)
        target = at_most(1.1) if must_be_level and early.tasks >= LEVEL else None
        return Row(group="day", what=what, dida=Figure(after, "MiB"), beside=beside, target=target)

    yield row(f"memory (PSS) after {late.tasks:,} tasks", early.total, late.total)
    for kind, size in late.resident.items():
        if kind != CHECKPOINT and early.resident.get(kind):
            yield row(f"  {kind} (RSS)", early.resident[kind], size)
    yield row("data directory and logs, without archive", early.directory, late.directory)
    yield row("archive", early.archive, late.archive, must_be_level=False)


def day(bench: Bench) -> Iterator[Row]:
    """One side runs at a time, so that the two share no pages. Celery's stops at the early sample."""
    tasks_each = bench.tasks // SAMPLES
    with on_dida(SETUP) as system:
        samples = _samples("DIDA", system, partial(_send_lines, system), SAMPLES, tasks_each)
    early, late = samples[EARLY_SAMPLE - 1], samples[-1]
    if early.pids != late.pids:
        bench.note(f"the processes after {late.tasks:,} tasks are not the same as after {early.tasks:,}")
    yield _growth(samples)
    yield from _levels(early, late)
    beside = []
    with ExitStack() as stack:
        if peer := bench.peer(stack, "Celery", on_redis(SETUP)):
            theirs = _samples("Celery", peer, partial(peer.measure, "steady"), EARLY_SAMPLE, tasks_each)[-1]
            beside.append(Beside("Celery on Redis", Figure(theirs.total, "MiB")))
            bench.note("Redis keeps only a task's result; DIDA also keeps the run, with its arguments, and syncs both")
    what = f"memory (PSS) after {early.tasks:,} tasks"
    yield Row(group="day", what=what, dida=Figure(early.total, "MiB"), beside=tuple(beside))
