"""Which system a command uses inside a project that has none running."""

import pytest

from dida.cli import connection
from dida.cli.down import _report
from dida.client.connections.sockets import Connections
from dida.errors import TimedOut, Unavailable
from dida.machine.project.locate import read_state
from dida.protocols.wire.messages import Ok


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "dida.toml").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(connection, "PROFILE", tmp_path / "profile.toml")


def test_a_silent_node_is_refused(monkeypatch):
    def silent(*arguments):
        raise TimedOut

    monkeypatch.setattr(Connections, "ask", silent)
    with pytest.raises(Unavailable, match="--url"):
        connection.urls_of(None)


def test_a_fallback_is_named(monkeypatch, capsys):
    connection.PROFILE.write_text('url = "localhost:7"')
    monkeypatch.setattr(Connections, "ask", lambda *arguments: Ok())
    assert connection.urls_of(None)[0] in capsys.readouterr().err


def test_down_promises_nothing_about_an_older_system(tmp_path, capsys):
    (tmp_path / "system.json").write_text('{"urls": []}')
    _report([{"run": "r1", "operators": []}], read_state(tmp_path).memory_only)
    assert capsys.readouterr().out.startswith("interrupting 1 run (")
