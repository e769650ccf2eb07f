"""The default folders under `twistd --rundir`."""

import pytest

from dida.services import http, puppetmaster, worker

NODE = ("--id", "n", "--url", "localhost:4001")


@pytest.fixture
def rundir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("operators", "pmscripts"):
        (tmp_path / "r" / name).mkdir(parents=True)
    return tmp_path / "r"


def parsed(service, *words):
    options = service.Options()
    options.parent = {"rundir": "r", "nodaemon": 1}
    options.parseOptions(list(words))
    return options


def test_default_folders_are_found_there_without_a_warning(rundir, capsys):
    from twisted.internet import reactor

    assert parsed(worker, *NODE)["operators"] == str(rundir / "operators")
    assert parsed(http, *NODE, "--scheduler", "localhost:2000")["files"] == str(rundir / "pmscripts")
    session = puppetmaster.makeService(parsed(puppetmaster), reactor).session
    assert list(session.runner.folders) == [str(rundir / "pmscripts")]
    assert capsys.readouterr().err == ""


def test_a_worker_keeps_the_code_where_the_command_was_typed(rundir, tmp_path, capsys):
    (rundir / "tasks.py").touch()
    (rundir / "dida.toml").write_text("[app]\nmodules = ['tasks']\n")
    assert parsed(worker, *NODE).app is not None
    (tmp_path / "operators").mkdir()
    options = parsed(worker, *NODE)
    assert (options.app, options["operators"]) == (None, str(tmp_path / "operators"))
    assert f"the worker uses {tmp_path}/operators, despite --rundir" in capsys.readouterr().err
