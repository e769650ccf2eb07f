"""Seeds in which a node that is joining is mistaken for a member."""

import pytest

from tools.sweeps.simulator.scenario import Simulation

pytestmark = pytest.mark.slow


def test_a_joiner_does_not_confirm_a_write_for_its_dead_predecessor():
    assert Simulation(2702844).run() == []


def test_a_node_that_has_given_way_does_not_join_both_sides():
    assert Simulation(2702692).run() == []
