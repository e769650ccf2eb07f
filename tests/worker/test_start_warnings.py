"""A worker says so if its tasks do not inherit contexts as the user has asked."""

import pytest

from dida.base.platforms import INHERIT_CONTEXT, node_environment
from dida.protocols.wire.app import App
from dida.worker.server.own_app import AppOrigin
from dida.worker.server.start_warnings import start_warnings


@pytest.mark.parametrize("value", ["", "0", "1"])
@pytest.mark.parametrize("has_pcs", [False, True])
def test_an_overridden_variable_is_named_whoever_has_started_the_worker(monkeypatch, value, has_pcs):
    given = {INHERIT_CONTEXT: value}
    for name, text in (node_environment(given) if has_pcs else given).items():
        monkeypatch.setenv(name, text)
    assert len(start_warnings(None)) == (value == "1")


@pytest.mark.parametrize("value", ["0", "1", "'unclosed"])
def test_so_is_one_in_the_env_file(monkeypatch, tmp_path, value):
    monkeypatch.setenv(INHERIT_CONTEXT, "0")  # as under a PCS
    (tmp_path / ".env").write_text(f"{INHERIT_CONTEXT}={value}")
    assert len(start_warnings(AppOrigin(str(tmp_path), App(env_file=".env")))) == (value == "1")
