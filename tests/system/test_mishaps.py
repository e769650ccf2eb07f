"""`dida up` and `dida restart` after interruptions, and after the project's files were copied, moved or damaged."""

import os
import shutil
import signal
import subprocess

import pytest

from tests.support.apps import is_alive
from tools.harness.machines import DIDA, Machine
from tools.harness.nodes import free_port, until

pytestmark = [pytest.mark.release, pytest.mark.system]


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


def test_an_interrupted_restart_leaves_no_node_down(here):
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        pid = here.nodes()["s1"]["pid"]
        os.kill(pid, signal.SIGSTOP)  # so that the interruption comes while it stops
        with here.popen([*DIDA, "restart"], stdout=subprocess.PIPE) as process:
            assert process.stdout.readline() == "stopping s1\n"
            process.send_signal(number)
            os.kill(pid, signal.SIGCONT)
            assert "stopping" not in process.communicate(timeout=60)[0]
        assert process.returncode in (130, -number)
        here.becomes("healthy", seconds=20)
        assert here.nodes()["s1"]["pid"] != pid


def test_restart_in_a_moved_directory_stops_nothing(here):
    pid = here.nodes()["w1"]["pid"]
    here.folder = here.folder.rename(here.root / "moved")
    assert "has moved" in here.refused("restart w1")
    assert is_alive(pid)
    here("down")
    here.await_silence()
    here("up --detach")


def test_nodes_come_back_after_the_logs_were_removed(here):
    pid = here.nodes()["w1"]["pid"]
    shutil.rmtree(here.folder / ".dida/logs")
    os.kill(pid, signal.SIGKILL)
    until("w1 is back", lambda: here.nodes()["w1"].get("pid", pid) != pid)
    shutil.rmtree(here.folder / ".dida/logs")
    here("restart w1")


def test_damaged_certificates_are_renewed(other):
    settings = f'worker-nodes = 1\nports = {free_port()}\n[cluster]\nservers = ["{other.name}"]\n'
    (other.folder / "dida.toml").write_text(settings)
    other(f"up --detach --host {other.name}")
    other("down")
    keys = other.folder / ".dida/cluster"
    (keys / f"{other.name}-admin.pem").write_bytes(b"")
    (keys / "s1.key").write_bytes(b"")
    (keys / "sc1.pem").unlink()
    other("up --detach")
    other.becomes("healthy")
    other("down")
    (keys / f"{other.name}-pcs.pem").write_bytes(b"")
    assert "is missing or damaged" in other.refused("up --detach")
    (other.folder / "dida.toml").unlink()  # a machine that has joined needs none
    (keys / "roster.json").write_bytes(b"")
    assert "copy it from a server" in other.refused("up --detach")


def test_up_refuses_if_the_data_has_vanished(here):
    here("down")
    assert "no records" not in here("up --detach")
    here("down")
    shutil.rmtree(here.folder / "data")
    (here.folder / "data").mkdir()
    assert "data has no records" in here.refused("up --detach")
    here("up --detach --fresh")
    here.becomes("healthy")
