"""What ended work and a backlog cost, in the project that `dida init` writes.

Ageing takes minutes, so one system is aged once, and all rows about its tasks come from it.
"""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from itertools import repeat
from secrets import token_hex

from attrs import asdict, frozen

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed, pipelined
from benchmarks.common.nodes import RUN_DEADLINE, chains, cpu_seconds
from benchmarks.common.process_tree import descendants, proc_files, proc_number
from benchmarks.common.report import Beside, Figure, Row, Target
from benchmarks.flows.ledger import APP, AT_ONCE, at_most
from benchmarks.scheduler.stand_ins import QUEUE, TASK, crowd, submission
from benchmarks.tasks.celery_systems import Project, Setup, System, on_redis, project
from tools.harness.memory import resident
from tools.harness.netcat import ask, object_of
from tools.harness.nodes import until

SETUP = Setup(slots=4)
PATIENCE = 300
BACKLOG = 400
"""While a system ages, at most twice as many tasks are waiting."""
ROUNDS = 30
"""The tasks are sent in so many rounds. Growth counts from the end of the first, by which the caches are full."""
FIRST_MARK = 10
"""The round after which growth, the archive, a start and a failover are measured."""
REAL_TASK = "load.confirm"
STEPS = 3
ARGUMENT_BYTES = 2000
OLDEST = "00000000-0000-4000-8000-000000000000"
"""The id of the task that is sent before all others."""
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
class Memory:
    """The memory of a system in MiB."""

    resident: dict[str, float]
    """The resident memory of each kind of process."""
    total: float
    """The memory (PSS) of all processes, in which shared pages count once."""

    def __str__(self) -> str:
        return "RSS: " + ", ".join(f"{kind} {size:.0f}" for kind, size in self.resident.items())


def _kib(limit: float) -> Target:
    return Target(limit, least=False, ratio=False, unit="KiB")


def _kinds(system: System) -> dict[int, str]:
    """Return the kind of each process. One that has ended has no command line."""
    return {
        int(path.parent.name): next((kind for part, kind in KINDS.items() if part in command), "others")
        for path, command in proc_files(descendants(system.roots), "cmdline")
        if command
    }


def _pid(system: System, kind: str) -> int:
    (pid,) = (pid for pid, each in _kinds(system).items() if each == kind)
    return pid


def _memory(system: System) -> Memory:
    """Measure a system once it is at rest, which is after any checkpoint."""
    system.settled_cpu()
    until("the checkpoint has ended", lambda: CHECKPOINT not in _kinds(system).values(), PATIENCE)
    kinds = _kinds(system)
    by_kind: Counter[str] = Counter()
    total = 0
    for path, text in proc_files(kinds, "smaps_rollup"):
        by_kind[kinds[int(path.parent.name)]] += proc_number(text, "Rss")
        total += proc_number(text, "Pss")
    return Memory({kind: size / 1024 for kind, size in by_kind.items()}, total / 1024)


def _order(sender: str, number: int, task: str = REAL_TASK) -> str:
    return submission(f"{sender}:{number}", task, number, f"user{number}@example.com", language="de")


def _age(system: System, orders: range, task: str = REAL_TASK) -> None:
    """Run a task for each number. The lines of `delay()` are sent directly, which saves time."""

    def open_runs() -> int:
        time.sleep(0.1)
        status = object_of(ask(system.port, "status"))
        if status["failed"]:
            raise LoadFailed(f"{status['failed']} tasks have failed")
        return int(status["going_on"])

    sender = token_hex(8)
    for first in range(0, len(orders), BACKLOG):
        lines = (f"#r {_order(sender, number, task)}" for number in orders[first : first + BACKLOG])
        pipelined(system.port, lines, 100, b"#r ok")
        until("the backlog has shrunk", lambda: open_runs() <= BACKLOG, PATIENCE)
    until("all tasks have ended", lambda: not open_runs(), PATIENCE)


def _age_in_rounds(system: System, rounds: range, tasks_each: int, task: str = REAL_TASK) -> list[Memory]:
    """Age a system, and print its memory after each round."""
    samples = []
    for number in rounds:
        began = time.monotonic()
        _age(system, range(number * tasks_each, (number + 1) * tasks_each), task)
        rate = tasks_each / (time.monotonic() - began)
        samples.append(_memory(system))
        print(f"{(number + 1) * tasks_each:,} tasks, at {rate:.0f}/s; {samples[-1]}", file=sys.stderr, flush=True)
    return samples


def _age_further(bench: Bench, system: System, tasks_each: int) -> None:
    """Run the rounds after the first mark. The last is always real, so that the worker's caches are full again."""
    rounds = range(FIRST_MARK, ROUNDS)
    if bench.simulate:
        simulated, rounds = rounds[:-1], rounds[-1:]
        with crowd(system.port, workers=2, processes=200):
            _age_in_rounds(system, simulated, tasks_each, TASK)
        bench.note(f"in aged, simulated workers ran {len(simulated) * tasks_each:,} tasks after the first third")
    _age_in_rounds(system, rounds, tasks_each)


def _growth_row(what: str, scheduler: float, storage: float, span: str, samples: object = ()) -> Row:
    return Row(
        group="aged",
        what=what,
        dida=Figure(scheduler + storage, "KiB"),
        target=_kib(0.7),
        more=f"scheduler {scheduler:.2f}, storage {storage:.2f}; {span}",
        raw={"samples": samples},
    )


def _growth(samples: list[Memory], tasks_each: int) -> Row:
    first, last = samples[0].resident, samples[-1].resident
    tasks = len(samples) * tasks_each
    scheduler, storage = (1024 * (last[kind] - first[kind]) / (tasks - tasks_each) for kind in ("scheduler", "storage"))
    span = f"from {tasks_each:,} to {tasks:,} tasks"
    return _growth_row("memory for each ended task", scheduler, storage, span, [asdict(each) for each in samples])


def _archive(stopped: Project, tasks: int) -> Row:
    """Measure the archive of a stopped system, whose write-ahead log is then part of the main file."""
    (path,) = stopped.folder.rglob("history.sqlite")
    archive = sum(file.stat().st_size for file in path.parent.glob("history.sqlite*"))
    rest = sum(file.stat().st_size for file in stopped.folder.rglob("*")) - archive
    with closing(sqlite3.connect(path)) as database:
        (runs,) = database.execute("SELECT count(*) FROM runs").fetchone()
    if runs < tasks:
        raise LoadFailed(f"the archive has only {runs:,} of {tasks:,} tasks")
    return Row(
        group="aged",
        what="the archive for each task, with indexes",
        dida=Figure(archive / runs / 1024, "KiB"),
        target=_kib(1.8),
        more=f"{archive / 2**20:.0f} MiB; the other data and the logs take {rest / 2**20:.0f} MiB",
    )


def _start_cpu(system: System) -> float:
    """Return the CPU seconds of scheduler and storage for a start, including what they do after the first result."""
    system.settled_cpu()
    return sum(cpu_seconds(_pid(system, kind)) for kind in ("scheduler", "storage"))


def _failover(system: System) -> float:
    """Return the seconds from a kill of the scheduler until its replacement has accepted a task."""

    def accepted() -> bool:
        with suppress(OSError, EOFError):
            return ask(system.port, line).startswith("ok")
        return False

    leader, line = _pid(system, "scheduler"), _order(token_hex(8), 0)
    _age(system, range(1))  # so that each kill comes equally soon after the leader's last commit
    began = time.perf_counter()
    os.kill(leader, signal.SIGKILL)
    until("a task is accepted", accepted, PATIENCE)
    return time.perf_counter() - began


def _starts(bench: Bench, it: Project) -> tuple[Figure, Figure]:
    """Return the CPU time of a start, and the time of a failover. Each turn has one of each."""
    cpu, failovers = [], []
    for _ in range(bench.turns):
        it.stop()
        system = it.start()
        cpu.append(_start_cpu(system))
        failovers.append(_failover(system))
    return Figure.median(cpu, "s"), Figure.median(failovers, "s")


def _celery_memory(bench: Bench, tasks: int) -> Memory | None:
    """Celery's worker keeps nothing of a task, so one round of tasks runs, and the others only store their results."""
    with ExitStack() as stack:
        if not (peer := bench.peer(stack, "Celery", on_redis(SETUP))):
            return None
        real = tasks // ROUNDS
        peer.measure("steady", real)
        peer.measure("copy_results", tasks - real)
        bench.note(f"Celery on Redis has run {real:,} tasks, and Redis got copies of a result for the others")
        bench.note("a default Redis neither replicates nor syncs, and keeps only the result; DIDA also keeps the run")
        return _memory(peer)


def aged(bench: Bench) -> Iterator[Row]:
    """One side runs at a time, so that the two share no pages."""

    def memory_row(what: str, system: System) -> Row:
        memory = _memory(system)
        if not system.measure("has_result", OLDEST)["found"]:
            bench.note(f"after {tasks:,} tasks, the first one's result is gone")
        return Row(group="aged", what=what, dida=Figure(memory.total, "MiB"), beside=celery, more=str(memory))

    tasks_each = bench.tasks // ROUNDS
    tasks = ROUNDS * tasks_each
    theirs = _celery_memory(bench, tasks)
    celery = (Beside("Celery on Redis", Figure(theirs.total, "MiB"), at_most(1.8)),) if theirs else ()
    with project(SETUP) as it:
        it.start().measure("store_result", OLDEST)
        young = _starts(bench, it)
        yield _growth(_age_in_rounds(it.system, range(FIRST_MARK), tasks_each), tasks_each)
        it.stop()
        yield _archive(it, FIRST_MARK * tasks_each)
        titles = ("CPU of scheduler and storage for a start", "killed leader to the next accepted task")
        for what, old, new, most in zip(titles, _starts(bench, it), young, (3, 1.5), strict=True):
            yield Row(group="aged", what=what, dida=old, beside=(Beside("young", new, at_most(most)),))
        _age_further(bench, it.system, tasks_each)
        yield memory_row(f"memory (PSS) after {tasks:,} tasks", it.system)
        it.stop()
        yield memory_row("  after a restart", it.start())


def aged_flows(bench: Bench) -> Iterator[Row]:
    """Workflows have a system of their own, where they cannot reuse memory that tasks have freed."""

    def memory_after(flows: int) -> list[int]:
        pipelined(
            system.port, repeat(f'#r run {STEPS} in_a_row {{"wait": {RUN_DEADLINE}}}', flows), AT_ONCE, b"#r ok done"
        )
        time.sleep(2)  # for the archive and the packs
        return [resident(system.nodes[id].pid) for id in ("sc1", "s1")]

    first, flows = bench.tasks // 100, bench.tasks // 20
    options = ("--membership", "majority")
    with chains(1, "--data", "sc1", storage_options=options, disks=True, code=APP, workers=1) as system:
        before, after = memory_after(first), memory_after(flows - first)
    steps = STEPS * (flows - first)
    scheduler, storage = ((late - early) / steps / 1024 for early, late in zip(before, after, strict=True))
    span = f"from {first:,} to {flows:,} workflows of {STEPS} steps"
    yield _growth_row("memory for each step of an ended workflow", scheduler, storage, span)


def celery_backlog(bench: Bench) -> Iterator[Row]:
    """Celery's own `delay()` fills a paused queue. The growth counts from the first tenth of the tasks."""

    def bytes_after(tasks: int) -> tuple[int, int]:
        system.measure("enqueue", tasks, ARGUMENT_BYTES)
        system.settled_cpu()
        return resident(pid), object_of(ask(port, "status"))["memory"]

    tasks = bench.backlog // 10
    with project(SETUP) as it:
        system = it.start()
        (storage,) = (node for node in json.loads(it.run("status", "-o", "json"))["nodes"] if node["id"] == "s1")
        pid, port = storage["pid"], int(storage["url"].rpartition(":")[2])
        object_of(ask(system.port, f"queue pause {QUEUE}"))
        before, after = bytes_after(tasks // 10), bytes_after(tasks)
    titles = ("storage for each queued 2 KB task, resident", "  counted against --max-memory")
    for what, early, late, most in zip(titles, before, after, (6, 7), strict=True):
        yield Row(
            group="celery-backlog", what=what, dida=Figure((late - early) / tasks / 1024, "KiB"), target=_kib(most)
        )
