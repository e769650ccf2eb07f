"""The simulator's slow nodes."""

from attrs import evolve

from tools.bugs.slowness import SLOWNESS_BUGS
from tools.sweeps.simulator.scenario import Simulation, plan_of


def test_some_seeds_with_durable_runs_have_slow_nodes_and_otherwise_the_same_plan():
    plans = {seed: plan for seed in range(200) if (plan := plan_of(seed)).starved}
    assert len(plans) >= 5
    for seed, plan in plans.items():
        assert plan.durable
        assert evolve(plan_of(seed, {"starved": "no"}), starved=True, late=0.0) == plan


def test_it_finds_a_leader_that_does_not_wait_for_a_late_report():
    bug = SLOWNESS_BUGS[0]

    def finds_it(seed):
        plan = plan_of(seed, bug.plan | {"tellers": "0", "durable": "8", "faults": "4"})
        with bug.in_force():
            findings = Simulation(seed, plan=plan).run()
        return "was only slow" in " ".join(findings) and not Simulation(seed, plan=plan).run()

    assert any(map(finds_it, range(3, 30)))  # the first does; the others take over if a change draws other numbers
