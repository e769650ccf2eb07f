"""Nothing expires early under wrong clocks, and everything expires in the end."""

import pytest

from dida.scheduler.ledger.store import trusted_time
from tools.sweeps.clock_jumps import play


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2, 27, 39, 5137, 7171, 8140))]
)
def test_a_seed_passes(seed):
    assert play(seed) == ""


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "value", "complaint"),
    [("HOLD_SECONDS", 0, "early"), ("LONGEST_LIFETIME_SECONDS", 0, "early"), ("MAX_LEADS", 0, "never expires")],
)
def test_the_removal_of_a_rule_is_found(monkeypatch, name, value, complaint):
    monkeypatch.setattr(trusted_time, name, value)
    assert any(complaint in play(seed) for seed in range(40))
