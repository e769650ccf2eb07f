"""What the monitor of a storage node shows under each topic."""

import json

import pytest

from dida.protocols.monitor import records
from dida.protocols.wire.messages import Read
from tests.support.monitored import Group


@pytest.fixture
def group(monkeypatch):
    return Group(monkeypatch)


def test_an_idle_group_is_silent_except_under_pings(group):
    usual, pings = group.monitor("s3"), group.monitor("s3", "pings")
    group.network.run(10)
    assert usual.take() == []
    assert {"s3 -> s1  heartbeat", "s1 -> s3  ok"} <= set(pings.take())


def test_records_are_the_requests_of_clients_and_their_replies(group):
    monitor = group.monitor("s3", "records")
    for line in ("write 13 2", "read 13", "updateif 13 1 5", "read nobody", "delete 13"):
        group.ask("s3", line)
    assert monitor.take() == [
        "client -> s3  write 13 2",
        "s3 -> client  ok 1.3",
        "client -> s3  read 13",
        "s3 -> client  ok 2 1.3",
        "client -> s3  updateif 13 1 5",
        "s3 -> client  no 1.3 2",
        "client -> s3  read nobody",
        "s3 -> client  error no-such-record: nobody",
        "client -> s3  delete 13",
        "s3 -> client  ok 2.3",
    ]


def test_gossip_names_the_update_at_both_ends(group):
    sender, receiver = group.monitor("s3", "gossip"), group.monitor("s1", "gossip")
    group.ask("s3", "write 13 2")
    assert receiver.take() == ["s3 -> s1  gossip 13 = 2, version 1.3", "s1 -> s3  ok"]
    assert "s3 -> s2  gossip 13 = 2, version 1.3" in sender.take()


def test_commit_shows_both_phases(group):
    group.ask("s3", "write 13 2")
    monitor = group.monitor("s1", "commit")
    group.ask("s3", "updateif 13 2 success")
    assert monitor.take() == [
        "s3 -> s1  prepare #1: 13 = success, version 2.3",
        "s1 -> s3  prepared #1",
        "s3 -> s1  commit #1",
        "s1 -> s3  ok",
    ]


def test_views_show_a_death_and_the_next_view(group):
    monitor = group.monitor("s3", "views")
    group.kill("s1")
    group.network.run(3)
    lines = monitor.take()
    assert lines.count("s3  cannot reach s1") == 1
    assert "s2 -> s3  flush for view 2 (s2 s3): what have you prepared?" in lines
    assert "s3  view 2: s2, s3; without s1" in lines


def test_a_suspicion_and_a_reply_that_never_came_are_shown(group):
    monitors = [group.monitor(id) for id in ("s2", "s3")]
    for connection in group.network.ports[group.address("s1")].connections:
        connection.dataReceived = lambda data: None
    group.nodes["s1"].stop()
    group.network.run(10)
    text = "\n".join(line for monitor in monitors for line in monitor.take())
    assert "suspect s1: have you heard from it?" in text
    assert "no reply from s1 to heartbeat" in text


def test_a_value_is_cut_short_and_cannot_control_a_terminal(group):
    monitor = group.monitor("s3")
    group.ask("s3", f"write key {json.dumps(chr(27) + '[2J' + chr(10) + chr(0x9B) + chr(0x202E) + 'x' * 5000)}")
    lines = monitor.take()
    assert len(lines) == 6
    assert all(line.isprintable() and len(line) < 150 for line in lines)
    assert lines[0].endswith('xxx"…')


def test_tokens_mistyped_lines_journals_and_the_ledger_are_never_shown(group):
    monitors = [group.monitor(id, "records gossip commit views runs pings") for id in group.nodes]
    for line in (
        "auth SECRET",
        "SECRET",
        "auth SECRET SECRET",
        "vouch SECRET",
        "peer a:9 SECRET",
        'ledger-commit {"checks":{},"writes":{"Run/SECRET":"SECRET"}}',
        "ledger-read Run/SECRET",
        "ledger-list",
        'write key value {"id":"r1/0/1","journal":[1,"sc",1,7,"w","[\\"SECRET\\"]"]}',
    ):
        group.connect("s1").ask(line)
    assert "SECRET" in group.ask("s2", "ledger-read Run/SECRET")
    text = "\n".join(line for monitor in monitors for line in monitor.take())
    assert "client -> s1  ledger-commit of 1 row" in text
    assert "client -> s1  write key value" in text
    assert "SECRET" not in text


def test_a_bug_in_a_description_does_not_affect_the_request(monkeypatch):
    monkeypatch.setitem(records.MEANINGS, Read, lambda request: 1 / 0)
    failures = []
    monkeypatch.setattr("dida.protocols.monitor.recorder._log.failure", failures.append)
    group = Group(monkeypatch, 1)
    monitor = group.monitor("s1")
    assert [group.ask("s1", "read a") for _ in range(2)] == ["error no-such-record a"] * 2
    assert monitor.take() == ["s1  cannot describe a message: see this node's log"] * 2
    assert len(failures) == 1


def test_an_error_about_the_ledger_shows_only_its_code(group):
    monitor = group.monitor("s1", "records pings")
    assert "SECRET" in group.ask("s1", "ledger-read Run/SECRET")
    lines = monitor.take()
    assert "s1 -> client  error no-such-record" in lines
    assert "SECRET" not in "".join(lines)


def test_a_row_of_the_ledger_is_not_shown_when_its_home_is_asked_for_it(group):
    group.ask("s1", 'ledger-commit {"checks":{},"writes":{"Run/r1":"SECRET"}}')
    monitors = [group.monitor(id, "commit") for id in group.nodes]
    for id in group.nodes:
        assert "SECRET" in group.ask(id, 'ledger-read Run/r1 {"latest":true}')
    text = "\n".join(line for monitor in monitors for line in monitor.take())
    assert "forward" in text
    assert "SECRET" not in text
