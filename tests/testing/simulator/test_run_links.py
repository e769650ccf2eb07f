"""Every run ends although links of schedulers and workers never heal, and the simulator notices if one does not."""

import pytest

from dida.scheduler.core.abdication import Abdication
from tools.sweeps.simulator import scenario
from tools.sweeps.simulator.scenario import Simulation, plan_of


def play(seed):
    return Simulation(seed, plan=plan_of(seed, {"durable": "8", "run_links": "3"})).run()


@pytest.mark.slow
def test_runs_end_only_if_a_leader_abdicates(monkeypatch):
    monkeypatch.setattr(scenario, "END_WITHIN", 40.0)
    assert play(18) == []
    monkeypatch.setattr(Abdication, "tick", lambda *arguments: ())
    assert "has not ended" in " ".join(play(18))


@pytest.mark.slow
def test_a_former_leader_does_not_fail_a_plain_run_that_it_cannot_hand_over():
    assert Simulation(375).run() == []


def test_seeds_draw_every_kind_of_fault_for_plain_and_durable_runs():
    plans = [plan for plan in map(plan_of, range(1500)) if plan.run_links]
    assert len({(plan.link_fault, bool(plan.durable)) for plan in plans}) == 10
