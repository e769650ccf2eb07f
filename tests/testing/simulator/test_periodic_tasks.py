"""The simulator notices a queue that holds up a periodic task."""

import pytest

from tools.bugs.ledger import LEDGER_BUGS
from tools.sweeps.simulator.plan import OBSTACLES
from tools.sweeps.simulator.scenario import Simulation, plan_of


def test_ordinary_seeds_draw_every_obstacle():
    assert {plan_of(seed).periodic for seed in range(200)} == {*OBSTACLES, "none"}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_task_that_is_held_up_is_reported(obstacle, monkeypatch):
    monkeypatch.setattr("tools.sweeps.simulator.scenario.END_WITHIN", 30.0)
    (bug,) = [bug for bug in LEDGER_BUGS if bug.name == f"ledger: a {obstacle} queue holds up periodic tasks"]
    plan = plan_of(0, bug.plan | {"faults": "1", "replicas": "1"})
    assert Simulation(0, plan=plan).run() == []
    with bug.in_force():
        assert Simulation(0, plan=plan).run()[0].startswith("has not ended")
