"""The simulator notices when a rule for settling SQL steps is removed."""

import pytest

from tools.bugs.ledger import SQL
from tools.bugs.simulated import BUGS
from tools.sweeps.simulator.scenario import Simulation, plan_of

LONG = pytest.mark.long


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "seed", "complaint"),
    [
        ("an SQL step is not settled", 0, "has committed"),
        pytest.param("a waiting SQL step is not settled", 26, "has committed", marks=LONG),
        ("an SQL fence stops nobody", 0, "has committed"),
        pytest.param("a cut SQL commit counts as a rollback", 11, "has committed", marks=LONG),
        ("a retry cannot pass an SQL fence", 1, "has not ended"),
    ],
)
def test_the_removal_of_a_rule_is_found(name, seed, complaint):
    """If the simulation changes, `python -m tools.bugs --simulator --like SQL` counts the seeds, which begin at 0."""
    (bug,) = [bug for bug in BUGS if bug.name == f"ledger: {name}"]
    with bug.in_force():
        assert complaint in " ".join(Simulation(seed, plan=plan_of(seed, bug.plan)).run())


@LONG
@pytest.mark.parametrize("seed", [0, 1, 11, 26])
def test_the_same_seeds_pass_with_all_rules(seed):
    assert Simulation(seed, plan=plan_of(seed, SQL)).run() == []
