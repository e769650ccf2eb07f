"""`crash-at` counts from its arrival, and only while its connection lasts."""

import pytest

from dida.http import relay
from dida.protocols.replication.failpoints import Failpoints
from tests.support.monitored import Group


@pytest.fixture
def deaths(monkeypatch):
    found = []
    monkeypatch.setattr("dida.storage.server.faults.Faults._die", lambda faults, name, due: found.append(name))
    return found


@pytest.fixture
def group(monkeypatch):
    return Group(monkeypatch, 2)


def test_it_counts_from_when_it_is_armed(group, deaths):
    group.ask("s1", "write a 1")
    assert group.connect("s1").ask("crash-at gossip.send 2") == []
    group.ask("s1", "write a 2")
    assert deaths == []
    group.ask("s1", "write a 3")
    assert deaths == ["gossip.send"]


def test_it_is_disarmed_when_its_connection_ends(group, deaths):
    console = group.connect("s1")
    console.ask("crash-at gossip.send")
    console.transport.loseConnection()
    group.ask("s1", "write a 1")
    assert deaths == []


def test_an_unknown_failpoint_is_refused(group):
    assert "unknown failpoint 'prepare.sent'" in group.ask("s1", "crash-at prepare.sent")


def test_the_gateway_relays_neither_it_nor_a_monitor():
    assert not {"crash-at", "monitor"} & relay.VERBS.keys()


def test_it_stays_armed_when_another_is_disarmed(group, deaths):
    staying, leaving = group.connect("s1"), group.connect("s1")
    for console in (staying, leaving):
        console.ask("crash-at gossip.send")
    leaving.transport.loseConnection()
    group.network.run(1)
    group.ask("s1", "write a 1")
    assert deaths == ["gossip.send"]


def test_a_node_that_has_reported_its_crash_executes_nothing_more(group):
    group.nodes["s1"].recorder.note_crash("crashes at gossip.send")
    assert group.connect("s1").ask("write a 1") == []
    assert group.ask("s2", "read a") == "error no-such-record a"


def test_a_wrong_name_lists_the_right_ones(group):
    refusal = group.ask("s1", "crash-at commit.send")
    assert "gossip, fetch, prepare, release, forward" in refusal
    assert "commit and lock travel in prepare" in refusal
    assert "send, receive, reply, answered" in refusal


def test_it_crashes_at_a_reply_that_is_ready_at_once(group, deaths):
    group.connect("s2").ask("crash-at gossip.reply")
    group.ask("s1", "write a 1")
    assert deaths == ["gossip.reply"]


def has_committed_at_each_crash(group, monkeypatch):
    """Update the key 13 through s1. Its home is s2, whose reply to `forward` waits for the vote of s1."""
    found = []

    def die(faults, name, due):
        found.append(any(group.nodes["s2"].replica.commit.durations.counts))

    monkeypatch.setattr("dida.storage.server.faults.Faults._die", die)
    group.ask("s1", "write 13 old")
    assert group.ask("s1", "updateif 13 old new").startswith("ok")
    return found


def test_it_waits_until_a_late_reply_is_ready(group, monkeypatch):
    group.connect("s2").ask("crash-at forward.reply")
    assert has_committed_at_each_crash(group, monkeypatch) == [True]


def test_the_option_failpoint_does_not_wait_for_a_late_reply(monkeypatch):
    group = Group(monkeypatch, 2, Failpoints([("forward.reply", "kill", 1)]))
    assert has_committed_at_each_crash(group, monkeypatch) == [False]
