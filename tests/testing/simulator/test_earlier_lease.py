"""Seeds in which a new leader is asked about runs, or has runs to send, while its predecessor's lease lasts."""

import pytest

from tools.sweeps.simulator.scenario import Simulation


@pytest.mark.parametrize("seed", [710837, 710989], ids=["a retry that is due", "a plain run that was adopted"])
def test_all_promises_are_kept(seed):
    assert Simulation(seed).run() == []
