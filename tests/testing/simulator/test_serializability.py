"""The serializability checker, on histories with known anomalies."""

import pytest

from dida.base.versions import Version
from tools.sweeps.simulator.scenario import Simulation, plan_of
from tools.sweeps.simulator.serializability import Observation, serializable


def operation(reads, writes="", at=0, plain=False):
    versions = [{word[0]: Version(int(word[1]), 1) for word in text.split()} for text in (reads, writes)]
    return Observation(f"({reads} -> {writes})", at, at + 1, *versions, plain)


ANOMALIES = {
    "lost update": [operation("x1", "x2"), operation("x1", "x3")],
    "write skew": [operation("x1 y1", "x2"), operation("x1 y1", "y2")],
    "fractured read": [operation("", "x2 y2"), operation("x2 y1")],
    "crossed writes": [operation("", "x2 y3"), operation("", "x3 y2")],
    "stale checked key": [operation("", "y2", plain=True), operation("y1", "x2", at=2)],
    "one version twice": [operation("", "x2"), operation("", "x2")],
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_anomalies_are_found(name):
    assert serializable(ANOMALIES[name])


def test_concurrency_unknown_writers_and_late_plain_writes_are_allowed():
    history = [operation("x2", "y2"), operation("x1 y1", "x2"), operation("x5 y2", at=2)]
    assert serializable([*history, operation("", "z2", plain=True), operation("", "z1", at=5, plain=True)]) is None


def test_the_bank_commits_under_faults():
    faults = {"replicas": "3", "disks": "yes", "sync": "0.001", "crash": "2", "gossip_delay": "0", "partitions": "no"}
    simulation = Simulation(1, plan=plan_of(1, {"tellers": "4", "runs": "0", "max_memory": "0", **faults}))
    assert simulation.run() == []
    assert sum(len(each.writes) > 1 for each in simulation.bank.history) > 5
