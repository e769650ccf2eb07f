"""Every combination of constant disk speeds, and every change to another, under the real rules for slow members.

The model has the members' `SlowDisks` and a set for the view. One round is a sync, a heartbeat and a review on each.
"""

from itertools import combinations_with_replacement, product

import pytest

from dida.storage.replication.base import slow_disks
from dida.storage.replication.base.slow_disks import SlowDisks
from tests.support.examples import examples

SPEEDS = (0.005, 0.02, 0.06, 0.11, 0.3, 2.0)


class Group:
    def __init__(self, count, majority=None):
        self.disks = [SlowDisks(1.0) for _ in range(count)]
        self.view = set(range(count))
        self.majority = majority or count // 2 + 1
        self.now = 0.0

    def round(self, speeds):
        self.now += 1.0
        for disk, seconds in zip(self.disks, speeds, strict=True):
            disk.on_sync(seconds)
        for number, disk in enumerate(self.disks):
            others = self.view - {number} if number in self.view else set()
            disk.on_view(others)
            for other in others:
                disk.on_peer(other, self.disks[other].longest, self.disks[other].is_slow)
            if number in self.view:
                disk.review_as_member(others - disk.slow_peers, self.majority, self.now)
            else:
                disk.review_outside(self.now)
        leader = self.disks[min(self.view)]
        for number, disk in enumerate(self.disks):
            if number in self.view and disk.is_slow and len(self.view) > self.majority:
                self.view.remove(number)
            elif not disk.is_slow or leader.admits(disk.worst, len(self.view), self.majority):
                self.view.add(number)
        return frozenset(self.view)

    def violation(self, speeds):
        views = [self.round(speeds) for _ in range(24)]
        usual = sorted(speeds)[len(speeds) // 2]
        if any(2 * len(view) <= len(speeds) for view in views):
            return "no majority stays"
        if len(set(views[16:])) > 1:
            return "it flaps"
        if any(speeds[number] > max(0.1, 10 * usual) for number in self.view):
            return "a slow member stays"
        if any(seconds <= usual and number not in self.view for number, seconds in enumerate(speeds)):
            return "a member that is no slower stays out"
        return None


def first_violation(step=1):
    fives = ([(leader, *rest)] for leader in SPEEDS for rest in combinations_with_replacement(SPEEDS, 4))
    threes = ([(0.005, 0.005, 2.0), later] for later in product(SPEEDS, repeat=3))
    for phases in (*threes, *fives)[::step]:
        group = Group(len(phases[0]))
        for speeds in phases:
            if problem := group.violation(speeds):
                return problem, phases
    return None


def test_the_view_settles_on_the_quick_members():
    """The quick profile tries every fifth combination, which still has each of the six speeds in each place."""
    assert first_violation(step=5 // examples(5)) is None


@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("STEP_OUT_FACTOR", 0, "it flaps"),
        ("STEP_OUT_FACTOR", 1e9, "a slow member stays"),
        ("RETURN_FACTOR", 1e9, "it flaps"),
        ("RETURN_FACTOR", 0, "a member that is no slower stays out"),
    ],
)
def test_each_comparison_is_needed(monkeypatch, name, value, problem):
    monkeypatch.setattr(slow_disks, name, value)
    assert first_violation()[0] == problem


def test_the_majority_is_needed():
    assert Group(3, majority=1).violation((0.005, 2.0, 2.0)) == "no majority stays"


@pytest.mark.parametrize(("pattern", "size"), [((2.0, 2.0, 0.01), 2), ((2.0, 0.01, 0.01), 3)])
def test_a_disk_is_judged_by_most_of_its_syncs(pattern, size):
    group = Group(3)
    views = [group.round((0.005, 0.005, seconds)) for seconds in pattern * 20]
    assert {len(view) for view in views[10:]} == {size}
