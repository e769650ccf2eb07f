"""The checker of the fairness sweep knows exactly when a run is ready, and for how long."""

from math import inf

import pytest

from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.life import jobs
from tools.sweeps.fairness.checker import Checker, unexpected
from tools.sweeps.fairness.workloads import Task, Workload, drawn
from tools.sweeps.fairness.world import STEP, World


def findings_after_starts(winner_key, pause):
    """A run waits for the task's rate, and for its key's rate of one a second. Another run starts again and again."""
    waiting = Task("waiting", operator="rated", key="k", due=0.0)
    same_key, winner = Task("same key", key="k"), Task("winner", operator="rated", key=winner_key, kind="Retry")
    world = World(Workload([], {"default": {"per_key_rate": 1.0}}))
    world.workload.tasks += [waiting, same_key, winner]
    now = world.now()
    world.now = lambda: now
    checker = Checker(world)
    for _ in range(30):
        for task, seconds in ((same_key, 0.1), (winner, pause)):
            now += seconds
            with checker.starting(task):
                pass
    return list(checker.findings)


@pytest.mark.parametrize(("pause", "findings"), [(0.99, []), (1.01, ["starved by Retry"])])
def test_a_run_loses_no_turn_before_the_whole_interval_of_its_rate_has_passed(pause, findings):
    assert findings_after_starts("other", pause) == findings


def test_a_start_that_comes_early_still_takes_the_turn_of_those_who_share_its_rate():
    assert findings_after_starts("k", 0.5) == ["starved by Retry"]


@pytest.mark.parametrize("phase", range(3))
@pytest.mark.parametrize(("ready_steps", "is_idle"), [(1, False), (2, True)])
def test_idle_time_does_not_depend_on_the_phase_of_a_regular_pattern(phase, ready_steps, is_idle):
    """A run is ready during one or two of every three steps of the clock."""
    world = World(Workload([], {"default": {}}))
    world.workload.tasks.append(Task("waiting"))
    world.checker._is_ready = lambda task: (round(world.now() / STEP) + phase) % 3 < ready_steps
    assert ("idle: unknown" in world.play(8)) == is_idle


def test_repeats_that_keep_their_place_are_found_to_starve_a_run_under_a_rate(monkeypatch):
    monkeypatch.setattr(jobs, "MAX_REPEATS_IN_PLACE", 1000)
    tasks = [Task(f"poller{number}", kind="Retry") for number in range(3)]
    world = World(Workload([*tasks, Task("last", at=1.0)], {"default": {"rate": 4.0}}))
    assert "starved by Retry" in world.play(12)


@pytest.mark.parametrize("is_counted", [True, False])
@pytest.mark.parametrize("interruption", ["cancel", "timeout"])
@pytest.mark.parametrize(
    ("limits", "options", "name"),
    [
        ({"concurrency": 1}, {}, "concurrency"),
        ({"per_key": 1}, {"key": "k"}, "queue key"),
        ({}, {"unique": "u"}, "unique key"),
    ],
)
def test_an_abandoned_body_that_is_not_counted_is_found_to_overlap(
    monkeypatch, limits, options, name, interruption, is_counted
):
    if not is_counted:
        monkeypatch.setattr(StepExecutions, "_counts_against_limit", lambda self, job: False)
    successor = Task("successor", at=inf, **options)
    task = Task("interrupted", seconds=2.0, interruption=interruption, successor=successor, **options)
    findings = World(Workload([task, successor], {"default": limits})).play(6)
    assert list(findings) == ([] if is_counted else [f"bodies overlap under a {name}"])
    assert len(task.starts + successor.starts) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4569404877325, 4569404878704], ids=["two rates", "regular starts"])
def test_a_fair_schedule_beside_a_broken_worker_has_no_finding(seed):
    assert not unexpected(World(drawn(seed)).play())
