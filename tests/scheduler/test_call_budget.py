"""A task may not come to cost more Python calls unnoticed. `python -m benchmarks.replay DIR` shows where they go."""

import sys

import pytest

from benchmarks.replay import ONE_AT_A_TIME, SATURATED, Cost, replaying

BUDGETS = {
    SATURATED: Cost(leader=698, storage=119, commits=0.03),
    ONE_AT_A_TIME: Cost(leader=1120, storage=693, commits=2.01),
}
"""One per cent above what was measured. Lower them when a change saves calls."""


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="other versions have other frames")
def test_the_leader_and_the_storage_keep_to_their_budgets():
    with replaying() as replay:
        for backlog, budget in BUDGETS.items():
            cost = replay.measure(backlog)
            assert all(0.7 * most < spent <= most for spent, most in zip(cost, budget, strict=True)), (cost, budget)
