"""A member with a slow disk steps out, in virtual time."""

import pytest

from dida.protocols.wire.messages import Ok, UpdateIf
from tests.storage.replication.state.support import Disks
from tests.support.examples import examples

pytestmark = pytest.mark.slow


def members(node):
    return [member.id for member in node.replica.context.view.members]


def settle(disks, seconds):
    """Let time pass. The quick profile watches for less of it, but every change of the view here ends within 5 s."""
    disks.run(max(examples(seconds), 5))


def slowed(count, *numbers):
    disks = Disks(count, majority=True)
    disks.write(disks.nodes[0], "key")
    for number in numbers:
        disks.nodes[number].slowness = 1.0
    settle(disks, 10)
    return disks


@pytest.mark.parametrize("number", [0, 2])
def test_a_slow_member_steps_out_and_returns(number):
    disks = slowed(3, number)
    quick = disks.nodes[1]
    assert len(members(quick)) == 2
    disks.cluster.ask(quick.url, UpdateIf("key", disks.value(quick, "key"), "new"), "swap")
    disks.run(0.2)
    assert isinstance(disks.replies["swap"], Ok)
    disks.nodes[number].slowness = 0.0
    disks.run(5.0)
    assert len(members(quick)) == 3
    assert disks.alike()


@pytest.mark.parametrize(("count", "slow", "staying"), [(2, 1, 2), (3, 2, 3), (3, 3, 3), (5, 2, 3), (5, 3, 5)])
def test_only_a_minority_leaves(count, slow, staying):
    assert len(members(slowed(count, *range(slow)).nodes[-1])) == staying


def test_more_than_half_of_the_listed_servers_stay():
    disks = slowed(5, 0, 1)
    disks.nodes[2].slowness = 1.0
    settle(disks, 20)
    assert len(members(disks.nodes[-1])) >= 3


def test_a_slow_member_returns_when_the_others_are_no_quicker():
    disks = slowed(3, 2)
    for node in disks.nodes:
        node.slowness = 1.0
    settle(disks, 30)
    assert len(members(disks.nodes[0])) == 3


def test_a_slow_member_returns_when_it_is_needed():
    disks = slowed(5, 0, 1)
    disks.crash(disks.nodes[2])
    settle(disks, 30)
    assert len(members(disks.nodes[-1])) >= 3


def test_a_disk_that_comes_and_goes_does_not_flap():
    disks = slowed(3)
    before = disks.nodes[0].replica.context.view.number
    for slowness in [0.3, 0.0] * examples(10):
        disks.nodes[2].slowness = slowness
        disks.run(4.0)
    assert disks.nodes[0].replica.context.view.number - before == 3


def test_a_member_that_is_admitted_before_the_end_of_its_probation_is_not_dropped_again():
    disks = slowed(3, 2)
    slow = disks.nodes[2]
    slow.slowness = 0.0
    disks.run(0.5)
    speeds = slow.replica.context.speeds
    speeds.worst = 0.0  # its last slow sync is so long ago that the members admit it
    assert disks.cluster.run(disks.cluster.now + 1.0, lambda: slow.replica.context.view is not None)
    assert not speeds.is_slow, "its first heartbeat would have the leader drop it"
