"""The membership of a system on one machine whose dida.toml names none."""

import pytest
from msgspec import json

from dida.cli import pending_settings
from dida.machine.project.config import Project
from dida.machine.project.files import StateFolder
from dida.machine.project.locate import SystemState
from dida.machine.project.membership import with_default_membership
from dida.protocols.wire.app import App
from dida.supervisor.node_options import node_options
from dida.supervisor.settings import fixed_part

NEW = {"data": "data"}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"storage_nodes": 7, "storage": {"replication-factor": 3}}, True),
        ({"storage_nodes": 6, "storage": {"replication_factor": 2}}, False),
        ({"storage_nodes": 2}, False),
        ({"storage": {"membership": "available"}}, False),
        ({"data": None}, False),
        ({"app": App(("tasks",), defaults="0.7")}, True),
    ],
)
def test_groups_of_three_with_disks_use_majority(changes, expected):
    project = with_default_membership(Project(**NEW | changes))
    assert ("storage.membership=majority" in node_options(project, "dida.toml")) == expected


@pytest.mark.parametrize("changes", [{}, {"storage_nodes": 1}])
def test_a_restart_keeps_the_membership_of_the_start(changes):
    started = with_default_membership(Project(**NEW | changes))
    restarted = with_default_membership(Project(**NEW), fixed_part(started, False))
    assert restarted.storage == started.storage


@pytest.mark.parametrize(
    ("membership", "pcs", "notes"), [("available", "a:1", 1), ("majority", "a:1", 0), ("available", "", 0)]
)
def test_the_status_says_that_the_switch_is_pending(tmp_path, monkeypatch, membership, pcs, notes):
    monkeypatch.setattr(pending_settings, "running_pid", lambda folder: 1)
    (tmp_path / "dida.toml").write_text('data = "data"')
    files = StateFolder.of_project(tmp_path)
    files.path.mkdir()
    files.system.write_bytes(json.encode(SystemState([], pcs=pcs, access=None)))
    nodes = [{"role": "storage", "membership": membership, "project": str(tmp_path)}]
    assert len(pending_settings.pending_notes(nodes)) == notes
