"""Chains of real processes that lose workers, the scheduler and storage nodes."""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dida.interfaces import Access
from dida.protocols.wire.grammar import structure
from tests.system.support.chains import DEADLINE, System
from tools.harness.netcat import object_of
from tools.harness.nodes import until
from tools.sweeps.simulator import checkers

pytestmark = [pytest.mark.long, pytest.mark.system, pytest.mark.timeout(900)]

LONG = bool(os.environ.get("DIDA_LONG"))
"""Whether the long form was asked for (`make chains`)."""
RUNS = 2000 if LONG else 150
STEPS = 5
KILL_EVERY = 2.0 if LONG else 1.0


@pytest.fixture(params=[2, 4], ids=["one group", "two groups"])
def system(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[System]:
    made = System(tmp_path, 3, "--max-versions", "1000", "--replication-factor", "2", replicas=request.param)
    yield made
    made.end()


def test_workers_are_killed(system: System) -> None:
    """Workers are killed and replaced all the time: every run ends, and each of its steps has counted once."""
    keys = 40 if LONG else 12
    system.populate(keys)
    runs: list[tuple[str, str]] = []
    dice = random.Random(4)
    next_kill = time.monotonic() + 0.5
    kills = 0
    with system.scheduler.connect() as scheduler:
        for number in range(RUNS):
            key = f"k{number % keys}"
            runs.append((key, system.start(scheduler, key, *["CountOperator"] * STEPS)))
            if number % 10 == 9:
                time.sleep(0.3)  # the runs are to spread over the kills
            if time.monotonic() >= next_kill:
                system.replace_worker(dice.choice(list(system.workers)))
                kills += 1
                next_kill = time.monotonic() + KILL_EVERY
        while (status := object_of(scheduler.ask("status")))["going_on"]:
            if time.monotonic() >= next_kill and kills < (10_000 if LONG else 8):
                system.replace_worker(dice.choice(list(system.workers)))
                kills += 1
                next_kill = time.monotonic() + KILL_EVERY
            time.sleep(0.05)  # between two looks
        loads = object_of(scheduler.ask("workers"))["workers"]
    counted = dict.fromkeys((f"k{key}" for key in range(keys)), 0)
    uncertain = dict.fromkeys(counted, 0)
    states = {"done": 0, "failed": 0}
    reasons: list[str] = []
    for key, run in runs:
        state, told, text = system.result(run)
        reasons += [text] if state == "failed" else []
        states[state] += 1
        assert told["ms"] <= DEADLINE * 1000 + 1000
        counted[key] += len(told["steps"])
        uncertain[key] += state == "failed"
    for key, count in counted.items():
        assert count <= system.value(key) <= count + uncertain[key], (key, states, status)
    assert kills >= 2
    assert states["done"] >= RUNS * 0.95, (states, reasons)
    assert all(load["active"] == 0 for load in loads), loads
    sys.stdout.write(
        f"{RUNS} runs, {kills} workers killed: {states}, {status['reassigned']} steps given to another worker\n"
    )
    sys.stdout.writelines(f"{reason}\n" for reason in reasons)


def test_the_scheduler_is_killed(system: System) -> None:
    """The scheduler is killed in the middle of many runs and started again: the outcome of each is known, of those
    that had ended before, too."""
    count = 200 if LONG else 60
    system.populate(10)
    with system.scheduler.connect() as scheduler:
        runs = [system.start(scheduler, f"k{number % 10}", *["CountOperator"] * STEPS) for number in range(count)]
        until("the workers have them all", lambda: _acknowledged(system, count))
        until("a third has ended", lambda: object_of(scheduler.ask("status"))["done"] >= count // 3)
        ended = object_of(scheduler.ask("status"))["done"]
        assert ended < count
    system.replace_scheduler()
    known: dict[str, str] = {}

    def all_known() -> bool:
        with system.scheduler.connect() as scheduler:
            listed = object_of(scheduler.ask("runs"))["runs"]
        known.update({run["run"]: run["state"] for run in listed if run["state"] != "going on"})
        return len(known) == count

    until("all outcomes are known", all_known, DEADLINE)
    assert set(known) == set(runs)
    assert set(known.values()) == {"done"}
    for run in runs:
        state, told, text = system.result(run)
        assert (state, len(told["steps"])) == ("done", STEPS), text
        first, last = told["steps"][0], told["steps"][-1]
        spent = (last["start"] - first["start"]) * 1000 + last["ms"]
        assert spent - 100 <= told["ms"] <= DEADLINE * 1000, text
    assert sum(system.value(f"k{key}") for key in range(10)) == count * STEPS
    with system.scheduler.connect() as scheduler:
        status = object_of(scheduler.ask("status"))
        assert all(load["active"] == 0 for load in object_of(scheduler.ask("workers"))["workers"])
    assert status["adopted"] == count
    sys.stdout.write(f"{count} runs, {ended} had ended before the scheduler was killed; all outcomes are known\n")


@pytest.mark.parametrize(
    "everything", [False, pytest.param(True, marks=pytest.mark.smoke)], ids=["not the storage", "everything"]
)
def test_all_are_killed_at_once(tmp_path: Path, everything: bool) -> None:
    """With its runs on disk, a scheduler that dies together with its workers forgets no run that it has accepted: each
    ends, and each of its steps has counted once. So it is when the storage dies, too, and has its records on disk."""
    system = System(tmp_path, 3, "--max-versions", "1000", data=True, disks=everything)
    try:
        system.populate(10)
        runs: list[str] = []
        dice = random.Random(5)
        for _ in range(20 if LONG else 3):
            with system.scheduler.connect() as scheduler:
                runs += [system.start(scheduler, f"k{key}", *["CountOperator"] * STEPS) for key in range(10)]
            time.sleep(dice.random())  # any moment will do
            system.replace_all(everything)
        results = [system.result(run) for run in runs]
        assert [text for state, _, text in results if state != "done"] == []
        assert sum(system.value(f"k{key}") for key in range(10)) == len(runs) * STEPS
    finally:
        system.end()


def _acknowledged(system: System, count: int) -> bool:
    """Whether the first worker of each run has it."""
    done = [worker.status() for worker in system.workers.values()]
    return bool(sum(each["executed"] + each["active"] for each in done) >= count)


def test_a_worker_is_paused(tmp_path: Path) -> None:
    """A worker is paused with steps in hand, others execute them, it goes on: each step has still counted once.

    The storage gossips late, so that the replica that the paused worker asks knows of nothing.
    """
    system = System(tmp_path, 2, "--max-versions", "1000", "--gossip-delay", "1500")
    try:
        keys = 4
        system.populate(keys)
        with system.scheduler.connect() as scheduler:
            runs = [system.start(scheduler, f"k{key}", "NapOperator", "NapOperator") for key in range(keys)]
            until("it works", lambda: system.workers["w1"].status()["active"])
            system.workers["w1"].pause()
            paused = time.monotonic()
            results = [system.result(run) for run in runs]
            assert [state for state, _, _ in results] == ["done"] * keys, results
            assert time.monotonic() > paused + 3, "the runs needed the paused worker's steps"
            system.workers["w1"].resume()
            until("it has finished", lambda: not system.workers["w1"].status()["active"])
        assert [system.value(f"k{key}") for key in range(keys)] == [2] * keys
        system.cluster.wait_equal(1, 2)
        for key in range(keys):
            versions = object_of(system.cluster.nodes[1].ask(f"versions k{key}"))["versions"]
            assert len(versions) == 3, "written at first, and once by each step"
    finally:
        system.end()


def test_consistency_along_chains(tmp_path: Path) -> None:
    """Interleaved runs on the same records, over replicas that lag by two seconds: by what each run says that it
    has read and written, it sees its own writes, one version of a record, and nothing older than that implies."""
    system = System(tmp_path, 3, "--max-versions", "1000", "--gossip-delay", "2000")
    try:
        system.populate(4)
        with system.scheduler.connect() as scheduler:
            count = 200 if LONG else 24
            runs = [system.start(scheduler, str(number), *["MixOperator"] * STEPS) for number in range(count)]
        touched: dict[str, list[Access]] = {}
        for run in runs:
            state, told, text = system.result(run)
            assert state == "done", text
            touches = [structure(touch, Access) for step in told["steps"] for touch in step["records"]]
            touched[run] = list(dict.fromkeys(touches))
    finally:
        system.end()
    assert checkers.runs(touched) == []
    assert min(map(len, touched.values())) > STEPS
