"""The simulator packs ended work, and notices when a rule of packs or of their format is removed."""

import pytest

from tools.bugs.packs import DROPS, PACK_BUGS, PACKS, UPGRADES
from tools.sweeps.simulator.__main__ import main
from tools.sweeps.simulator.plan import RELEASES
from tools.sweeps.simulator.scenario import Simulation, plan_of


def simulation_of(seed, plan, trace=None):
    return Simulation(seed, trace, plan_of(seed, {"tellers": "0", "rare": "no", "starved": "no"} | plan))


def test_most_seeds_with_a_ledger_pack_and_some_drop_packs_or_mix_releases():
    plans = [plan for seed in range(200) if (plan := plan_of(seed)).durable]
    assert len(plans) > sum(bool(plan.packs) for plan in plans) > 0.7 * len(plans)
    assert any(plan.packed_runs for plan in plans)
    assert {plan.releases for plan in plans} == set(RELEASES)


@pytest.mark.parametrize(
    ("name", "complaint", "first"),
    [
        ("a new pack is not stored", "has disappeared", 0),
        ("a history is left out", "has disappeared", 3),
        ("a packed history is not read", "the tree of", 4),
        ("a successor does not index them", "is read as", 0),
        ("a rewritten pack is not stored", "both loose and in", 0),
        ("a deleted run is only hidden", "after the deletion", 4),
        ("the key of a packed run is not found", "has started both", 1),
        ("keys go with their pack", "has gone with it", 0),
        ("packed runs are not listed", "is listed 0 times", 4),
        ("an expired result is shown", "after it has expired", 0),
        ("the format rises before the upgrade", "was upgraded", 1),
        ("the format rises without its row", "without the marker row", 0),
    ],
)
def test_the_removal_of_a_rule_is_found(name, complaint, first):
    """The first seed finds it soon; the others take over if a change draws other numbers."""
    (bug,) = [bug for bug in PACK_BUGS if bug.name == f"packs: {name}"]
    with bug.in_force():
        assert any(complaint in " ".join(simulation_of(seed, bug.plan).run()) for seed in range(first, first + 10))


@pytest.mark.parametrize("plan", [PACKS, UPGRADES], ids=["same", "upgrade"])
def test_a_seed_passes_with_all_rules(plan):
    simulation = simulation_of(0, plan)
    assert simulation.run() == []
    assert {"Run made", "Result made"} <= simulation.runs.audit.stored.counts.keys()


def test_a_scheduler_that_is_rolled_back_refuses_the_ledger():
    def meets_refusal(seed):
        lines = []
        assert simulation_of(seed, PACKS | {"releases": "rollback"}, lines.append).run() == []
        return any("this scheduler cannot lead" in line for line in lines)

    assert any(map(meets_refusal, range(10)))


def test_the_summary_counts_packs(capsys):
    options = [word for name, value in DROPS.items() for word in (f"--{name.replace('_', '-')}", value)]
    assert main(["--seeds", "0-0", "--tellers", "0", "--rare", "no", *options]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("packs")]
    assert all(count in line for count in ("Run made", "Run dropped", "Key made"))
