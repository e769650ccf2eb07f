"""A task may not cost more Python calls unnoticed. `python -m benchmarks.scheduler.replay DIR` shows where they go."""

import sys

from benchmarks.scheduler.replay import ONE_AT_A_TIME, SATURATED, Cost, replaying
from dida.process.clock import time_of_day

BUDGETS = {
    SATURATED: Cost(leader=744, storage=119, commits=0.03),
    ONE_AT_A_TIME: Cost(leader=1174, storage=693, commits=2.01),
}
"""One per cent above what was measured. Lower them when a change saves calls."""
CHECKED = Cost._fields if sys.version_info[:2] == (3, 11) else ("commits",)
"""Other versions of Python have other frames."""


def test_the_leader_and_the_storage_keep_to_their_budgets():
    with replaying() as replay:
        for backlog, budget in BUDGETS.items():
            cost = replay.measure(backlog)
            for name in CHECKED:
                most = getattr(budget, name)
                assert 0.7 * most < getattr(cost, name) <= most, (cost, budget)


def test_the_time_of_day_is_virtual_too():
    """Otherwise a busy machine would count more of the leader's periodic work."""
    with replaying() as replay:
        before = time_of_day()
        replay.leader.iterate(2.0)
        assert round(time_of_day() - before, 3) == 2.0
