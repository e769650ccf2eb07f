"""The simulator's slow nodes."""

from attrs import evolve

from dida.testing.simulator.scenario import plan_of
from tools.bugs.simulated import seeds_needed
from tools.bugs.slowness import SLOWNESS_BUGS


def test_some_seeds_with_durable_runs_have_slow_nodes_and_otherwise_the_same_plan():
    plans = {seed: plan for seed in range(200) if (plan := plan_of(seed)).starved}
    assert len(plans) >= 5
    for seed, plan in plans.items():
        assert plan.durable
        assert evolve(plan_of(seed, {"starved": "no"}), starved=True, late=0.0) == plan


def test_it_finds_a_leader_that_does_not_wait_for_a_late_report():
    _, finding = seeds_needed(SLOWNESS_BUGS[0], 10)
    assert "was only slow" in finding
