"""`dida up` and `dida restart` after interruptions, and after the project's files were copied, moved or damaged."""

import os
import shutil
import signal
import subprocess

import pytest

from tests.support.apps import is_alive
from tests.support.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

pytestmark = pytest.mark.system


@pytest.fixture
def here(tmp_path):
    machine = Machine(tmp_path / "here")
    settings = f'data = "data"\nstorage-nodes = 1\nworker-nodes = 1\nports = {free_port()}\n'
    (machine.folder / "dida.toml").write_text(settings)
    try:
        machine("up --detach")
        yield machine
    finally:
        machine.power_off()


@pytest.fixture
def other(tmp_path):
    machine = Machine(tmp_path / "other", "127.0.52.1")
    yield machine
    machine.power_off()


def test_up_in_a_copy_leaves_the_original_running(here, other):
    pids = [node["pid"] for node in here.nodes().values() if "pid" in node]
    shutil.copytree(here.folder, other.folder, dirs_exist_ok=True)
    other(f"up --detach --ports {free_port()}")
    assert all(map(is_alive, pids))
    assert here.verdict() == other.verdict() == "healthy"
