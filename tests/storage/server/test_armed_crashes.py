"""`crash-at` counts from its arrival, and only while its connection lasts."""

import pytest

from dida.http import relay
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
