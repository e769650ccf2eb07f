"""What a relay does between its fork and its first round."""

from types import SimpleNamespace

import pytest

from dida.protocols.security.client import TLS
from dida.sql import relay_process


@pytest.fixture
def events(monkeypatch):
    events = []
    launch = SimpleNamespace(source=SimpleNamespace(worker=("w1", "")))
    database = SimpleNamespace(leave_parent=lambda: events.append("left"))
    monkeypatch.setattr(relay_process, "_join_worker", lambda: (None, launch))
    monkeypatch.setattr(relay_process.registry, "databases", lambda: [database])
    monkeypatch.setattr(relay_process, "_serve", lambda pipes, source, access: events.append(access))
    return events


def test_it_gives_up_the_connections_of_its_parent_before_it_serves(events):
    relay_process.main_forked({})
    assert events[:-1] == ["left"]


def test_it_has_the_identity_of_its_worker_although_the_import_has_set_another(events, monkeypatch, tmp_path):
    (tmp_path / "w1.pem").touch()
    monkeypatch.setenv(TLS, str(tmp_path / "application" / "client.pem"))
    monkeypatch.setattr(relay_process.Access, "given", lambda certificate: SimpleNamespace(certificate=certificate))
    relay_process.main_forked({TLS: str(tmp_path)})
    assert events[-1].certificate == tmp_path / "w1.pem"
