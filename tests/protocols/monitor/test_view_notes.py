"""What a view's note says about the updates that were prepared when their coordinator died."""

import pytest

from tests.support.monitored import Group


@pytest.fixture
def group(monkeypatch):
    return Group(monkeypatch)


def prepare_only_at_s2(group, home, deaf, line):
    """Leave a commit open, because one member gets nothing more from its home."""
    for connection in group.network.ports[group.address(deaf)].connections:
        if connection.introduction and connection.introduction.url == str(group.address(home)):
            connection.dataReceived = lambda data: None
    assert group.connect(home).ask(line) == []
    assert group.nodes["s2"].replica.state.prepared.by_key


def next_view(group, *dead):
    monitor = group.monitor("s2", "views")
    for id in dead:
        group.kill(id)
    group.network.run(5)
    [note] = [line for line in monitor.take() if line.startswith("s2  view")]
    return note.partition(": ")[2]


def test_a_lone_survivor_tells_its_monitor_but_not_its_log_what_it_commits(group, monkeypatch):
    logged = []
    monkeypatch.setattr("dida.storage.server.node._log.info", lambda format, text: logged.append(text))
    prepare_only_at_s2(group, "s3", "s1", "create 13 private")
    assert next_view(group, "s1", "s3") == "s2; without s1, s3; commits 13 = private"
    assert group.ask("s2", "read 13").startswith("ok private")
    assert logged
    assert "private" not in "".join(logged) + group.ask("s2", "status")


def test_a_view_drops_what_only_some_survivors_have_prepared(group):
    prepare_only_at_s2(group, "s3", "s1", "create 13 private")
    assert next_view(group, "s3") == "s1, s2; without s3; drops 13 = private"
    assert group.ask("s2", "read 13") == "error no-such-record 13"


@pytest.mark.parametrize(("row", "decision"), [("Run/SECRET", "; commits 1 ledger row"), ("leader", "")])
def test_a_view_counts_rows_of_the_ledger_and_omits_heartbeats(group, row, decision):
    commit = f'ledger-commit {{"checks":{{}},"writes":{{"{row}":"SECRET"}}}}'
    group.ask("s1", commit)
    prepare_only_at_s2(group, "s1", "s3", commit)
    assert next_view(group, "s1", "s3") == f"s2; without s1, s3{decision}"
