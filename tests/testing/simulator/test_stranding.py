"""A paused node is removed, and resumes after all others have shut down."""

from dida.storage.replication.views.losses import Losses
from tools.sweeps.simulator.scenario import Simulation, plan_of


def play(membership):
    simulation = Simulation(0, plan=plan_of(0, {"strand": "yes", "membership": membership}))
    wrong = simulation.run()
    assert simulation.faults[0].happened["stranded nodes"] == 1
    return wrong


def test_available_reports_what_it_loses():
    assert play("available") == []


def test_a_silent_loss_is_a_finding(monkeypatch):
    monkeypatch.setattr(Losses, "report", lambda *arguments: {})
    assert "no status reports" in " ".join(play("available"))


def test_majority_loses_nothing():
    assert play("majority") == []
