"""A repeated deploy does not get the failure of an installation that began before it."""

import pytest

from dida.errors import BadRequest
from dida.worker.runner.code import environments
from tools.harness.nodes import until


def test_an_installation_that_was_still_running_is_repeated_once(tmp_path, monkeypatch):
    monkeypatch.setenv("DIDA_ENVIRONMENTS", str(tmp_path))
    gate = tmp_path / "gate"
    failing = ["sh", "-c", f"until test -e {gate}; do sleep 0.01; done; exit 1"]
    monkeypatch.setattr(environments, "python_command", lambda *words, **options: failing)
    environment = environments.Environment(str(tmp_path), {"requirements.txt": b"late==1"}, "requirements.txt", 60)

    def await_failure():
        gate.touch()
        until("the installer has failed", lambda: not environment.is_installing())

    try:
        assert environment.prepare() == "starting"
        environment.forget_failure()
        await_failure()
        assert environment.prepare() == "starting"
        await_failure()
        with pytest.raises(BadRequest, match="ended unexpectedly"):
            environment.prepare()
    finally:
        environment.close()
