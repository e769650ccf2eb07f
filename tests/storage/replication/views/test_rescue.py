"""A storage node without a disk saves a backup at its shutdown only if a node that may be alive lacks its records."""

from __future__ import annotations

import pytest

from dida.protocols.wire.messages import Write
from tests.support.simnet import Hand

REFUSAL_DELAY = 1.1
"""A connection is tried again within a second."""


def _with_a_record(count: int, majority: bool = False) -> Hand:
    hand = Hand(count, gossip_delay=60.0, majority=majority)
    hand.answer(1, Write("key", "value"))
    return hand


def _refuse(hand: Hand, crashed: int, *numbers: int) -> None:
    """Let these nodes (none: all) find out that nobody listens at the crashed node's port."""
    for number in numbers or tuple(hand.replicas):
        if number in hand.replicas:
            hand.act(number, hand.replicas[number].on_refused(hand.url(crashed), hand.now, hand.now))


def _stop_all(hand: Hand, drain: float = 30.0) -> None:
    for number in tuple(hand.replicas):
        hand.stop(number, drain)


def _rescued(hand: Hand) -> list[int]:
    assert not hand.replicas
    return [number for number, left in sorted(hand.left.items()) if left.rescue]


@pytest.mark.parametrize("majority", [False, True])
@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("crash", ["before", "with", "after"])
def test_a_crash_that_is_noticed_late_causes_no_backup(crash: str, count: int, majority: bool) -> None:
    """Node 1 may remove the crashed node from the view before the others have tried its port."""
    hand = _with_a_record(count, majority)
    if crash == "after":
        for number in range(1, count):
            hand.stop(number)
        hand.run(0.5)
    hand.crash(count, refused=False)
    if count > 2:
        _refuse(hand, count, 1)
    if crash == "before":
        hand.run(0.1)
    _stop_all(hand)
    hand.run(REFUSAL_DELAY)
    _refuse(hand, count)
    assert hand.run(1.0, lambda: not hand.replicas)
    assert _rescued(hand) == []


def _without_the_third() -> Hand:
    """Return two nodes that have removed a third for its silence."""
    hand = _with_a_record(3)
    hand.crash(3, refused=False)
    hand.run(3.0)
    return hand


def test_a_node_that_stays_silent_causes_a_backup() -> None:
    hand = _without_the_third()
    _stop_all(hand)
    assert not hand.run(1.9, lambda: bool(hand.left))
    hand.run(0.3)
    assert _rescued(hand) == [1, 2]


def test_the_backup_is_made_within_the_drain_time() -> None:
    hand = _without_the_third()
    _stop_all(hand, drain=0.5)
    hand.run(0.55)
    assert _rescued(hand) == [1, 2]


def test_a_refusal_ends_the_wait() -> None:
    hand = _without_the_third()
    _stop_all(hand)
    hand.run(0.1)
    _refuse(hand, 3, 1)
    assert list(hand.left) == [1]
    assert not hand.left[1].rescue


def test_a_pause_does_not_use_up_the_wait() -> None:
    """A node that was not running could not notice a refusal."""
    hand = _without_the_third()
    _stop_all(hand)
    hand.run(0.1)
    hand.tick(seconds=10.0)
    hand.run(REFUSAL_DELAY)
    _refuse(hand, 3)
    assert _rescued(hand) == []


def test_a_node_without_records_waits_for_no_refusal() -> None:
    hand = Hand(3)
    hand.crash(3, refused=False)
    hand.run(3.0)
    _stop_all(hand)
    hand.run(0.1)
    assert not hand.left[1].rescue


def test_a_node_that_comes_back_during_the_wait_takes_over() -> None:
    hand = _without_the_third()
    _stop_all(hand)
    hand.run(1.0)
    hand.start(3)
    assert hand.run(5.0, lambda: len(hand.left) == 2)
    assert hand.stored(3, "key") == ["value"]


def test_the_wait_begins_again_if_a_joiner_crashes() -> None:
    hand = _without_the_third()
    _stop_all(hand)
    hand.run(1.8)
    hand.start(3)
    hand.tick()
    hand.pass_on("join")
    hand.crash(3, refused=False)
    joinings = [replica.joining for replica in hand.replicas.values()]
    assert any(joining.joiners for joining in joinings)
    assert hand.run(20.0, lambda: not any(joining.joiners for joining in joinings))
    hand.run(REFUSAL_DELAY)
    _refuse(hand, 3)
    hand.run(1.0)
    assert _rescued(hand) == []
