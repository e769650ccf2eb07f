"""What failure detection forgets, and what it keeps, after a message, a pause and a change of the view."""

import attrs
import pytest

from dida.protocols.replication.pings import Suspect
from dida.storage.replication.base import timeouts
from dida.storage.replication.links.reach import UNREACHED_TIMEOUTS
from tests.support.simnet import Hand

TIMEOUT = 0.5
HUB, SECOND, THIRD = "1:1", "2:1", "3:1"


def detection_of(number, count=3, **config):
    """Return one replica's detection, and the time."""
    hand = Hand(count, **config)
    return hand.replicas[number].detection, hand.now


def follower():
    return detection_of(2, 4, all_to_all=2)


def question(detection, suspect):
    return Suspect(**detection.context.stamp(), incarnation=suspect)


def is_watched(detection, member, now):
    """Return True if the member's silence counts, which shows in the answer to a first question about it."""
    return detection.on_suspect(question(detection, member), now + 0.01).object["silent"] > 0


@pytest.mark.parametrize("event", ["message", "pause", "view"])
def test_the_word_of_a_witness_ends(event):
    detection, now = detection_of(1)
    now += TIMEOUT + 0.1
    detection.hear(SECOND, now)
    detection.suspicions.ask(now)
    detection.suspicions.on_suspected(SECOND, question(detection, THIRD), TIMEOUT)
    assert detection.suspicions.dead(now) == {THIRD}

    if event == "message":
        detection.hear(THIRD, now)
    elif event == "pause":
        assert detection.look_at_clock(now)
    else:
        detection.enter(now, now)

    now += TIMEOUT + 0.1
    detection.hear(SECOND, now)
    assert detection.suspicions.dead(now) == set()


@pytest.mark.parametrize("was_paused", [False, True])
def test_a_pause_voids_the_agreement_to_the_view(was_paused):
    detection, now = detection_of(1)
    now += TIMEOUT
    detection.enter(now, now)
    if was_paused:
        assert detection.look_at_clock(now)
    assert detection.mark_dead(THIRD, now) != was_paused


def test_after_a_pause_no_earlier_heartbeat_holds_up_the_next():
    hand = Hand(2)
    hand.tick(1, seconds=0.1)
    assert len(hand.under_way("heartbeat", source=1)) == 1
    hand.tick(1, seconds=TIMEOUT)
    assert len(hand.under_way("heartbeat", source=1)) == 2


def test_a_reply_from_a_dead_hubs_address_leaves_an_orphan_watching():
    detection, now = follower()
    detection.mark_dead(HUB, now)
    detection.tick(now)
    detection.hear(HUB, now)
    assert is_watched(detection, THIRD, now)


def test_a_successor_keeps_watching_when_the_hub_speaks():
    detection, now = follower()
    detection.watch.on_flushed(HUB, now)
    detection.hear(HUB, now)
    assert is_watched(detection, THIRD, now)


def test_a_new_view_ends_a_succession():
    detection, now = follower()
    detection.watch.on_flushed(HUB, now)
    detection.enter(now, now)

    now += TIMEOUT * 0.6
    detection.tick(now)
    assert is_watched(detection, THIRD, now)
    detection.hear(HUB, now)
    assert not is_watched(detection, "4:1", now)


def test_a_new_view_ends_the_lease():
    detection, now = detection_of(1)
    assert detection.lease.until() > now
    detection.enter(now, now)
    assert detection.lease.until() < now


def test_a_new_view_keeps_the_deaths_of_its_members_only():
    detection, now = detection_of(1)
    for incarnation in (THIRD, "9:1"):
        detection.mark_dead(incarnation, now)
    detection.enter(now, now)
    assert set(detection.deaths.gone) == {THIRD}


def test_only_asking_sends_anything(monkeypatch):
    detection, now = detection_of(1)
    sent = []
    monkeypatch.setattr(type(detection.context), "send", lambda self, member, message: sent.append(message))
    now += TIMEOUT + 0.1
    detection.hear(SECOND, now)
    assert detection.suspicions.dead(now) == set() and not sent
    detection.suspicions.ask(now)
    assert sent == [question(detection, THIRD)]


@pytest.mark.parametrize("majority", [False, True])
@pytest.mark.parametrize("intervals", [2, 2.5, 4, 10, 1000])
def test_the_delays_keep_their_order_whatever_the_interval(intervals, majority):
    """A timeout has at least two intervals, and each delay is monotonic in that ratio."""
    detection, _ = detection_of(2, majority=majority)
    config = detection.context.config = attrs.evolve(detection.context.config, ping_interval=TIMEOUT / intervals)
    assert config.ping_interval < config.lease < TIMEOUT
    assert timeouts.DOUBT_TIMEOUTS + timeouts.WITNESS_TIMEOUTS < 1 < UNREACHED_TIMEOUTS

    lowest, _ = detection_of(1, majority=majority)
    lowest.context.config = config
    for each in (detection, lowest):
        for member in each.context.others():
            for suspects in (1, 2):
                unconfirmed = each.suspicions._longest_silence(member, suspects) / TIMEOUT
                assert UNREACHED_TIMEOUTS <= unconfirmed < timeouts.SUCCESSION_TIMEOUTS
