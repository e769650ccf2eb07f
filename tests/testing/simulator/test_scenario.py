"""The storage's simulation as part of the tests: seeds that pass, one trace a seed, and bugs that are found."""

from __future__ import annotations

import subprocess
import sys
from functools import cache

import pytest

from dida.protocols.replication.failpoints import FAILPOINTS
from dida.storage.replication.state.replica_state import ReplicaState
from tools.bugs.deliberate import QUIET, Bug
from tools.bugs.replication import LATE
from tools.bugs.simulated import BUGS, BrokenPatch, seeds_needed
from tools.harness.nodes import ROOT, environment
from tools.sweeps.simulator.__main__ import main
from tools.sweeps.simulator.scenario import Simulation, plan_of

QUICK = (
    "timestamp table says what was sent",
    "client answered before all have prepared",
    pytest.param("prepared though it has a newer version", marks=pytest.mark.release),
    pytest.param("PREPARE without the outcome before it", marks=pytest.mark.release),
    "nothing prepared is committed",
    "the fast path forgets the lease",
    "ledger: dispatched before the commit",
    pytest.param("ledger: the loser of a race is not undone", marks=pytest.mark.release),
    "ledger: queues do not take turns",
    "tasks: a busy pool gets another step",
    "tasks: revocations are not inherited",
    "refusals: an update that was passed on is unavailable",
    "relay: a row is marked without a reply",
)
"""Bugs that a few seeds find; `make bugs BUGS=--simulator` takes all."""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_two_hundred_seeds() -> None:
    """Under all faults of 200 seeds every promise is kept; what fails is printed with its seed and plan."""
    words = [sys.executable, "-m", "tools.sweeps.simulator", "--seeds", "0-199"]
    done = subprocess.run(words, cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=290, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "200 in" in done.stdout


@pytest.mark.release
@pytest.mark.smoke
def test_one_seed_one_trace() -> None:
    """The same seed gives the same trace, whatever the hash seed of the interpreter."""

    @cache
    def printed(seed: int, hash_seed: str) -> str:
        words = [sys.executable, "-m", "tools.sweeps.simulator", "--seed", str(seed), "--fingerprint"]
        there = {**environment(), "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(words, cwd=ROOT, env=there, capture_output=True, text=True, timeout=120, check=True)
        return done.stdout.split()[0]

    durable = next(seed for seed in range(4, 100) if plan_of(seed).durable)
    assert printed(3, "0") == printed(3, "77")
    assert printed(durable, "0") == printed(durable, "1")
    assert printed(3, "0") != printed(durable, "0")


@pytest.mark.release
@pytest.mark.smoke
@pytest.mark.parametrize("name", QUICK)
def test_a_bug_is_found(name: str) -> None:
    """The simulator finds a deliberate bug within a few seeds, and without it is content with the same seeds."""
    (bug,) = [bug for bug in BUGS if bug.name == name]
    found = seeds_needed(bug, 60)
    assert found is not None
    assert bug.simulation(found[0] - 1, plan=plan_of(found[0] - 1, bug.plan)).run() == []


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_a_bug_patches_what_there_is(bug: Bug) -> None:
    """What a deliberate bug replaces has not been renamed or removed, and its plan can be drawn."""
    with bug.in_force():
        plan_of(0, bug.plan)


def test_there_are_failpoints_at_every_step() -> None:
    """Every verb between storage nodes can be broken at four steps, and the plans do break them."""
    assert len(FAILPOINTS) >= 30
    assert any(plan_of(seed).armed for seed in range(20))


def test_plain_requests_take_the_fast_path() -> None:
    """Plain requests are served by the fast path and keep every promise; a plan may have none."""
    simulation = Simulation(2, plan=plan_of(2, {"plain": "1"}))
    assert simulation.run() == []
    assert simulation.cluster.fast > 0
    none = Simulation(2, plan=plan_of(2, {"plain": "0"}))
    assert none.run() == []
    assert none.cluster.fast == 0


@pytest.mark.essential
def test_ordinary_seeds_run_the_ledger_through_failovers():
    """A fair share of the seeds has durable runs, and they meet takeovers, failures and compensations."""
    seeds = [seed for seed in range(100) if plan_of(seed).durable]
    assert len(seeds) >= 15
    seeds.sort(key=lambda seed: seed != 37)  # it has all three; the others take over if a change draws other numbers
    failovers = failures = compensations = 0
    for seed in seeds:
        simulation = Simulation(seed)
        assert simulation.run() == []
        audit = simulation.runs.audit
        failovers += audit.failovers
        failures += len(audit.failed)
        compensations += sum(job.undoing for job in audit.jobs.values())
        if failovers and failures and compensations:
            return
    pytest.fail(f"{failovers} failovers, {failures} failures, {compensations} compensations")


def test_options_of_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    """Options override the plan; an invalid one is refused in one line; a trace is readable."""
    assert main(["--seed", "1", "--replicas", "3", "--faults", "0.2"]) == 0
    assert main(["--seed", "1", "--replicas", "3", "--faults", "0.2", "--trace"]) == 0
    said = capsys.readouterr().out
    assert "s3 STARTS as 3:1" in said
    with pytest.raises(SystemExit) as ended:
        main(["--seed", "1", "--replicas", "many"])
    assert ended.value.code == 2
    assert "invalid --replicas many: expected a number" in capsys.readouterr().err


def test_a_seed_that_fails_without_a_bug_has_not_found_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Simulation, "run", lambda self: ["wrong either way"])
    assert seeds_needed(BUGS[0], 2) is None


def test_a_broken_patch_is_not_a_finding():
    """An exception from a patch proves nothing about the simulator's checkers."""
    with pytest.raises(BrokenPatch, match="TypeError"):
        seeds_needed(
            Bug("outdated signature", ((ReplicaState, "tick", lambda self: None),), QUIET | {"faults": "0.2"}), 2
        )


def test_a_node_that_is_leaving_answers_what_waited_for_its_disk():
    plan = {"periodic": "none", "packs": "0", "releases": "same"}
    assert Simulation(701386, plan=plan_of(701386, plan)).run() == []


def test_a_request_to_a_dead_node_times_out_even_if_the_refusal_is_slow():
    """As on a real link, the timeout also covers connecting."""
    plan = {"tellers": "0", "durable": "0", "reset": "0.02", "stale": "0.3", "odd": "0.05"} | LATE
    assert Simulation(13, plan=plan_of(13, plan)).run() == []


def test_a_node_that_survives_a_blackout_keeps_its_disk():
    """This seed picks the same node to survive and to lose its disk."""
    (bug,) = [bug for bug in BUGS if bug.name == "a restarted group does not wait for old leases"]
    with bug.in_force():
        assert Simulation(10, plan=plan_of(10, {"tellers": "0", "durable": "0", **bug.plan})).run() == []


def test_a_change_of_the_view_does_not_wait_for_an_heir_that_has_restarted():
    """In this seed all members are leaving, and a node that was to succeed them joins again in a new process."""
    assert Simulation(1311353).run() == []


def test_a_write_whose_holder_has_crashed_may_return_after_a_forced_start():
    """In this seed the group answers a `latest` read without the write, and then gives way to the returning holder."""
    assert Simulation(1379884303).run() == []


def test_a_paused_scheduler_notices_a_death_after_the_last_report():
    assert Simulation(1440911, plan=plan_of(1440911, {"durable": "16"})).run() == []


def test_no_storage_node_is_still_late_when_refusals_count_as_failures():
    """In this seed two nodes stay late for so long that a hub cannot pass on its lease."""
    assert Simulation(1083192445614).run() == []
