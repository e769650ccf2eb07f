"""`make compare WITH=FOLDER`: the code of another clone (old) and this code (new), measured in alternating turns.

Each side is measured by a separate process, in its clone and with that clone's environment. Each row has requests (or
runs) per second, and the CPU seconds that all nodes together take for 100,000 of them, which depend less on what else
the machine does. Both systems stay up and take short turns, so that a change in the machine's speed hits both alike.
The row `leader` has Celery's tasks at saturation with simulated workers, and counts only the scheduler's CPU time.
The row `packing` is the same with the default retention, once the leader is packing the tasks that have ended.
AGE in the environment sets the number of tasks that come before its turns.
The row `map` is `task.map` with one storage node, where the other durable rows have three. It counts the sender too.
So do the rows `senders`, `lone-send`, `lone-task`, `random-sends` and `workflow`. The rate of the last four is 1 / p50,
as is that of `lone-chain`, and `slow-senders` has 2 ms more for each sync. The rows `senders-own` and `senders-leader`
have the load of `senders`, but count only the CPU time of the senders, or of the scheduler.
A ratio is new by old: the median over the pairs of turns.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from subprocess import PIPE
from typing import NamedTuple

REQUESTS = {
    "read": (1, 1, "read key%d"),
    "read-pipelined": (1, 16, "read key%d"),
    "write": (4, 1, "write key%d v"),
    "write-pipelined": (1, 16, "write key%d v"),
    "updateif": (4, 1, "updateif key%d v v"),
}
"""Rows of requests: storage nodes, requests in flight on each of 50 connections, line."""
CHAINS = {
    "chain-async": (1, "AsyncOperator", 1500),
    "lone-chain": (1, "PlainOperator", 300),
    "chain-plain": (1, "PlainOperator", 1500),
    "chain-state": (4, "ReadWriteOperator", 500),
}
"""Rows of chains of three: storage nodes, operator, number of runs for each second of `--seconds`."""
DURABLE = {"jobs": 2000, "flows": 400, "celery": 300, "leader": 2000, "packing": 2000, "map": 2000}
"""Rows of durable runs, each with its number of runs for each second of `--seconds`."""
NATIVE = {
    "senders": ("rate", 2000),
    "slow-senders": ("rate", 1200),
    "senders-own": ("sender_cpu", 2000),
    "senders-leader": ("rate", 2000),
    "lone-task": ("latency", 200),
    "lone-send": ("lone_send", 600),
    "random-sends": ("random_send", 400),
    "workflow": ("workflow", 200),
}
"""Rows of the load in `native_load.py`, each with its measurement, and its runs for each second of `--seconds`."""
DURABLE |= {row: runs for row, (_, runs) in NATIVE.items()}
ROWS = (*REQUESTS, *CHAINS, *DURABLE, "calls")
CELERY_SENDERS = 4
TASKS_BEFORE_PACKING = int(os.environ.get("AGE", "3000"))
"""Well beyond the newest thousand, which stay unpacked. From 100,000 on, a release without packs deletes rows too."""
HERE = Path(__file__).resolve().parent.parent
IN_CLONE = str(HERE / "benchmarks" / "in_clone.py")


class Turn(NamedTuple):
    """One measurement: requests per second, and CPU seconds per 100,000 requests."""

    rate: float
    cpu: float


def nodes_cpu() -> float:
    """Return the CPU seconds, user and system, that this process's children have taken, without those that ended."""
    children = Path(f"/proc/{os.getpid()}/task/{os.getpid()}/children").read_text().split()
    return sum(time.clock_gettime(~int(child) << 3 | 2) for child in children)  # clock_getcpuclockid(3)


def scheduler_below(pid: int) -> int:
    """Return the process of the scheduler that a `dida up` has started."""
    from benchmarks.common.process_tree import descendants, proc_files

    (found,) = (path for path, words in proc_files(descendants([pid]), "cmdline") if "\0dida-scheduler\0" in words)
    return int(found.parent.name)


@contextmanager
def loaded(row: str, seconds: float) -> Iterator[Callable[[], tuple[float, float]]]:
    """Start a row's nodes from the clone that this process runs in. Yield its load, which returns requests and rate."""
    from benchmarks.common.load import closed_loop
    from benchmarks.common.nodes import chains, populate, storage

    def requests(port: int, in_flight: int, line: str) -> tuple[float, float]:
        rate = closed_loop(port, 50, in_flight, seconds, line).rate
        return rate * seconds, rate

    if row in REQUESTS:
        replicas, in_flight, line = REQUESTS[row]
        with storage(replicas) as cluster:
            populate(cluster.ports[1])
            yield lambda: requests(cluster.ports[1], in_flight, line)
    else:
        replicas, operator, rate = CHAINS[row]
        runs = int(rate * seconds)
        with chains(replicas) as system:
            time.sleep(0.3)  # older clones do not wait until every replica has the records
            system.one_by_one(20, *[operator] * 3)
            if row == "lone-chain":
                yield lambda: (runs, 1000 / system.one_by_one(runs, *[operator] * 3).p50)
            else:
                yield lambda: (runs, system.at_once(runs, [operator] * 3))


@contextmanager
def durably_loaded(row: str, runs: int) -> Iterator[Callable[[], Turn]]:
    """Do the same for a row of durable runs, and yield its measurement. Runners and log writers count too."""
    from benchmarks.common.load import pipelined
    from benchmarks.common.nodes import RUN_DEADLINE, chains, cpu_seconds
    from benchmarks.flows import ledger
    from benchmarks.scheduler import leader
    from benchmarks.scheduler.stand_ins import QUEUE, crowd
    from benchmarks.tasks import celery_systems

    def measure(load: Callable[[], float], pids: Sequence[int]) -> Turn:
        before = sum(map(cpu_seconds, pids))
        rate = load()
        return Turn(rate, (sum(map(cpu_seconds, pids)) - before) / runs * 100_000)

    if row == "leader":
        with leader.simulated() as simulated:
            yield lambda: Turn((cost := simulated.cost(runs)).rate, 100 * cost.leader)
    elif row == "packing":
        with (
            chains(3, "--data", "sc1", workers=0, storage_options=("--membership", "majority"), disks=True) as system,
            crowd(system.port, leader.WORKERS, leader.PROCESSES) as stand_ins,
        ):
            simulated = leader.Simulated(system, stand_ins)
            simulated.change([f"queue set {QUEUE}"])
            for sent in range(0, TASKS_BEFORE_PACKING, 10_000):  # each call has a deadline
                simulated.cost(min(10_000, TASKS_BEFORE_PACKING - sent))
            yield lambda: Turn((cost := simulated.cost(runs)).rate, 100 * cost.leader)
    elif row == "map":
        from benchmarks.tasks import native

        with native.running("dida") as running:
            yield partial(measure, partial(running.measure, "fan_out", runs), [os.getpid()])
    elif row in NATIVE:
        from benchmarks.tasks import native

        name, _ = NATIVE[row]
        native.APPLICATION = HERE / "benchmarks" / "tasks" / "celery_app" / "native_load.py"
        with native.running("dida", has_slow_syncs=row == "slow-senders") as running:

            def rate() -> float:
                if name == "rate":
                    return running.measure(name, max(1, runs // CELERY_SENDERS))
                return 1000 / running.measure(name, runs)

            def own_cost() -> Turn:
                seconds = running.measure(name, max(1, runs // CELERY_SENDERS))
                return Turn(1 / seconds, 100_000 * seconds)

            if row == "senders-own":
                yield own_cost
            else:
                yield partial(measure, rate, [scheduler_below(running.pid) if row == "senders-leader" else os.getpid()])
    elif row == "celery":
        with celery_systems.on_dida(celery_systems.Setup(slots=4), "--storage-nodes", "3") as project:
            each = max(1, runs // CELERY_SENDERS)
            yield lambda: measure(lambda: project.measure("rate", each, 0, False)["rate"], project.roots)
    else:
        with ledger.durable_system() as system:
            flows = [f'#r run 3 in_a_row {{"wait": {RUN_DEADLINE}}}'] * runs
            loads = {
                "jobs": partial(ledger.job_rate, system, runs),
                "flows": partial(pipelined, system.port, flows, ledger.AT_ONCE, b"#r ok done"),
            }
            yield partial(measure, loads[row], [node.pid for node in system.nodes.values()])


def serve(row: str, seconds: float) -> None:
    """For each line of input, run the load once and print its rate and its CPU seconds per 100,000 requests."""
    if row in DURABLE:
        with durably_loaded(row, int(DURABLE[row] * seconds)) as measure:
            for _ in sys.stdin:
                print(*measure(), flush=True)
        return
    with loaded(row, seconds) as load:
        for _ in sys.stdin:
            before = nodes_cpu()
            requests, rate = load()
            print(rate, (nodes_cpu() - before) / requests * 100_000, flush=True)


@contextmanager
def side(clone: Path, python: str, row: str, seconds: float) -> Iterator[Callable[[], Turn]]:
    """Start a row in a clone, with its own code. Yield a function that measures one turn."""
    words = [python, "-P", IN_CLONE, __file__, "--serve", "--seconds", str(seconds), "--rows", row]
    environment = os.environ | {"PYTHONPATH": str(clone)}
    with subprocess.Popen(words, cwd=clone, env=environment, stdin=PIPE, stdout=PIPE, text=True) as process:

        def turn() -> Turn:
            assert process.stdin is not None
            assert process.stdout is not None
            print(file=process.stdin, flush=True)
            if not (line := process.stdout.readline()):
                raise SystemExit(f"the measurement of {row} in {clone} failed")
            return Turn(*map(float, line.split()))

        turn()  # warm-up
        yield turn


def pairs_of(row: str, given: argparse.Namespace) -> Iterator[tuple[Turn, Turn]]:
    """Yield pairs of an old and a new turn, one right after the other; they take turns in going first."""
    for _ in range(given.starts):
        with (
            side(given.other, given.python, row, given.seconds) as old,
            side(HERE, sys.executable, row, given.seconds) as new,
        ):
            for number in range(given.turns):
                first, second = (new(), old()) if number % 2 else (old(), new())
                yield (second, first) if number % 2 else (first, second)


def calls_in(clone: Path, python: str) -> dict[str, int]:
    """Return the Python calls that a flow and a job take in a clone of release 0.3 or later."""
    words = [python, "-P", IN_CLONE, str(HERE / "benchmarks" / "scheduler" / "calls.py")]
    environment = os.environ | {"PYTHONPATH": str(clone)}
    ended = subprocess.run(words, cwd=clone, env=environment, stdout=PIPE, text=True, timeout=600, check=False)
    if ended.returncode:
        raise SystemExit(f"counting the calls in {clone} failed")
    return {name: int(calls) for name, calls in map(str.split, ended.stdout.splitlines())}


def main(words: Sequence[str]) -> int:
    """Run the command; return 1 if a limit is passed."""
    options = argparse.ArgumentParser(prog="make compare", description=__doc__)
    options.add_argument("--with", dest="other", type=Path, help="clone with the old code, whose .venv is ready")
    options.add_argument("--python", help="interpreter of the old side (default: .venv/bin/python of that clone)")
    options.add_argument("--starts", type=int, default=3, help="how often the nodes are started anew (default 3)")
    options.add_argument("--turns", type=int, default=12, help="turns of each side per start, at least 2 (default 12)")
    options.add_argument("--seconds", type=float, default=0.5, help="length of one turn in seconds (default 0.5)")
    options.add_argument("--most", type=float, default=1.05, help="limit of the CPU seconds, new by old (default 1.05)")
    options.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help=f"some of {', '.join(ROWS)}")
    options.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    given = options.parse_args(words)
    if given.serve:
        serve(given.rows[0], given.seconds)
        return 0
    if given.starts < 1 or given.turns < 2:
        options.error("expected at least one start and two turns")
    if given.other is not None:
        given.other = given.other.resolve()
        given.python = given.python or str(given.other / ".venv" / "bin" / "python")
    if given.other is None or not Path(given.python).exists():
        options.error(
            f"missing environment in {given.other}: expected --with FOLDER, a clone where `make check` has run"
        )
    print("row                old /s    new /s  ratio  old CPU s  new CPU s  ratio  quartiles")
    passed = []
    for row in (each for each in given.rows if each != "calls"):
        pairs = list(pairs_of(row, given))
        old, new = (Turn(*map(median, zip(*turns, strict=True))) for turns in zip(*pairs, strict=True))
        speed = median(after.rate / before.rate for before, after in pairs)
        low, ratio, high = quantiles((after.cpu / before.cpu for before, after in pairs), method="inclusive")
        print(
            f"{row:<15} {old.rate:>9,.0f} {new.rate:>9,.0f} {speed:>6.2f}"
            f" {old.cpu:>10.2f} {new.cpu:>10.2f} {ratio:>6.2f}  {low:.2f} to {high:.2f}",
            flush=True,
        )
        passed += [row] if ratio > given.most else []
    if "calls" in given.rows:
        old_calls = calls_in(given.other, given.python)
        for name, calls in calls_in(HERE, sys.executable).items():
            print(
                f"Python calls per {name}: old {old_calls[name]:,}, new {calls:,}, ratio {calls / old_calls[name]:.2f}"
            )
            passed += [f"calls per {name}"] if calls > given.most * old_calls[name] else []
    print(
        f"CPU seconds per 100,000 requests; limit {given.most}"
        + (f", exceeded by {', '.join(passed)}" if passed else "")
    )
    return int(bool(passed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
