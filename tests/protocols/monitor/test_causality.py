"""What a monitor and the status show of updates that depend on others."""

import json

import pytest

from dida.base.addresses import Address, StorageAddress
from dida.protocols.monitor.names import Names
from dida.protocols.wire.whole import whole
from dida.storage.server import holds
from tests.support.monitored import Group

AFTER = '{"after":{"3:a":1}}'
OF_RUN = {"id": "r1:1", "retry": False, "journal": [1, "sc", 1, 7, "w", '["SECRET"]']}


@pytest.fixture
def group(monkeypatch):
    """Three nodes, of which only s3 has the question for the next four seconds."""
    group = Group(monkeypatch)
    group.ask("s3", "slow 4000")
    assert group.ask("s3", "write question why") == f"ok 1.3 {AFTER}"
    return group


def notes(monitor):
    return [line for line in monitor.take() if " -> " not in line]


def test_an_update_is_held_until_its_dependency_arrives(group):
    monitor = group.monitor("s2")
    group.ask("s1", f"write answer 42 {AFTER}")
    assert monitor.take() == [
        "s1 -> s2  gossip answer = 42, version 1.1, after s3:1",
        "s2  holds answer = 42 until it has s3:1",
        "s2 -> s1  ok",
    ]
    group.network.run(5)
    assert monitor.take() == [
        "s3 -> s2  gossip question = why, version 1.3",
        "s2  applies question = why (s3:1)",
        "s2  applies answer = 42 (s1:1)",
        "s2 -> s3  ok",
    ]


def test_a_request_is_held_while_its_dependency_is_fetched(group):
    monitor, source = group.monitor("s1"), group.monitor("s3")
    group.ask("s1", f"read question {AFTER}")
    assert monitor.take() == [
        "client -> s1  read question, after s3:1",
        "s1  holds read question until it has s3:1",
        "s1 -> s3  fetch the updates that I lack",
        "s3 -> s1  ok, question = why, version 1.3",
        "s1  applies question = why (s3:1)",
        "s1 -> client  ok why 1.3",
    ]
    assert "s3 -> s1  ok, question = why, version 1.3" in source.take()


def test_a_forwarded_request_is_held_once_and_at_its_home(group):
    group.ask("s3", "slow 0")
    group.ask("s2", "slow 4000")
    group.ask("s2", "write other 1")
    entry, home = group.monitor("s1"), group.monitor("s3")
    group.connect("s1").ask('create 13 x {"after":{"2:a":1}}')
    group.network.run(1)
    assert notes(entry) == []
    lines = home.take()
    assert "s1 -> s3  forward create 13, after s2:1" in lines
    assert lines.count("s3  holds create 13 until it has s2:1") == 1


def test_a_timestamp_marks_commits_and_is_cut_short(group):
    monitor = group.monitor("s1", "records")
    group.connect("s1").ask('read a {"after":{"3:a!":5,"3:a":4,"2:a!":3,"2:a":2,"1:a":0}}')
    assert monitor.take()[0] == "client -> s1  read a, after s2:2 s2!:3 s3:4 and 1 more"


def test_a_storage_node_that_a_worker_has_just_learned_of_has_its_id():
    names = Names(lambda: whole([StorageAddress(3, "s3", Address("a", 5003))], []))
    assert [names.of_stream(stream) for stream in ("3:a", "4:a")] == ["s3", "replica 4"]


def test_a_late_monitor_sees_the_end_of_the_oldest_holds(group, monkeypatch):
    monkeypatch.setattr(holds, "MAX_INSPECTED_PER_QUEUE", 2)
    for key in "abc":
        group.ask("s1", f"write {key} 1 {AFTER}")
    monitor = group.monitor("s2")
    group.network.run(5)
    assert notes(monitor)[1:] == ["s2  applies a = 1 (s1:1)", "s2  applies b = 1 (s1:2)"]


@pytest.mark.parametrize(
    ("of_run", "verb", "reply"),
    [({}, "applies", "ok 42"), (OF_RUN, "drops", "error")],
)
def test_a_view_ends_a_hold_whose_dependency_is_lost(group, of_run, verb, reply):
    group.ask("s1", f"write answer 42 {json.dumps(json.loads(AFTER) | of_run)}")
    monitor = group.monitor("s2", "views")
    group.kill("s1")
    group.kill("s3")
    group.network.run(5)
    assert f"s2  {verb} answer = 42 (s1:1); s3:1 is lost" in notes(monitor)
    assert group.ask("s2", "read answer").startswith(reply)


def test_a_held_request_about_the_ledger_is_not_shown(group):
    monitor = group.monitor("s1")
    group.ask("s1", f"ledger-read Run/SECRET {AFTER}")
    assert notes(monitor) == []


def test_a_bug_in_a_note_is_logged_once_and_affects_no_update(group, monkeypatch):
    failures = []
    monkeypatch.setattr(holds, "changes", lambda records: 1 / 0)
    monkeypatch.setattr(holds._log, "failure", failures.append)
    group.monitor("s2")
    group.ask("s1", f"write answer 42 {AFTER}")
    assert group.ask("s2", f"read answer {AFTER}").startswith("ok 42")
    assert len(failures) == 1


def test_a_node_without_a_monitor_does_not_look_at_its_holds(group, monkeypatch):
    monkeypatch.delattr(holds.Holds, "observe")
    assert group.ask("s1", f"write answer 42 {AFTER}").startswith("ok")


def test_the_value_timestamp_lags_while_an_update_is_held(group):
    def timestamps():
        status = json.loads(group.ask("s2", "status").removeprefix("ok "))
        return status["replica_timestamp"], status["value_timestamp"]

    group.ask("s1", f"write answer 42 {AFTER}")
    assert timestamps() == ({"1:a": 1}, {})
    group.network.run(5)
    assert timestamps() == ({"1:a": 1, "3:a": 1},) * 2
