"""Which system a command uses inside a project that has none running."""

import pytest

from dida.cli import connection
from dida.cli.down import _report
from dida.client.connections.sockets import Connections
from dida.client.results import RunInfo
from dida.errors import TimedOut, Unavailable
from dida.machine.project.locate import read_state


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


def test_the_profile_does_not_stand_in_for_a_stopped_project():
    connection.PROFILE.write_text('url = "localhost:7"')
    with pytest.raises(Unavailable, match=r"the system of .* is not running"):
        connection.urls_of(None)


def test_the_profile_serves_a_clusters_checkout_and_any_other_directory(tmp_path):
    connection.PROFILE.write_text('url = "localhost:7"')
    (tmp_path / "dida.toml").write_text("[cluster]")
    assert connection.urls_of(None) == ["localhost:7"]
    (tmp_path / "dida.toml").unlink()
    assert connection.urls_of(None) == ["localhost:7"]


def test_down_promises_nothing_about_an_older_system(tmp_path, capsys):
    (tmp_path / "system.json").write_text('{"urls": []}')
    _report([RunInfo(run="r1", operators=[])], read_state(tmp_path).memory_only)
    assert capsys.readouterr().out.startswith("interrupting 1 run (")
