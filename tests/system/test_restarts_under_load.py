"""Machines are restarted under a steady load of Celery chains, Django tasks and flows in five queues.

The load keeps a backlog in every queue, so a queue that waited for another to empty would never begin a task.
DIDA_RESTARTS is the number of restarts of each machine.
"""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from itertools import cycle, islice

import pytest

from dida.machine.project.state import running_pid
from tests.system.support import restarts_under_load
from tests.system.support.restarts_under_load import SERVERS, Notes
from tools.harness.machines import Machine
from tools.harness.nodes import free_port, until

servers = restarts_under_load.servers

RESTARTS = int(os.environ.get("DIDA_RESTARTS", "3"))
pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(600 + 300 * RESTARTS)]


@contextmanager
def load_on(machine):
    with (
        (machine.root / "load.log").open("w") as log,
        machine.popen([sys.executable, "load.py"], stdout=log, stderr=subprocess.STDOUT) as process,
    ):
        try:
            yield
            (machine.folder / "stop").touch()
            assert process.wait(120) == 0
        finally:
            process.kill()


def down_and_up(machine, up):
    machine("down")
    machine(up)


def terminate_and_up(machine, up):
    """Do what `systemctl restart` does."""
    os.kill(running_pid(machine.folder / ".dida"), signal.SIGTERM)
    until("it has stopped", lambda: running_pid(machine.folder / ".dida") is None, 120)
    machine(up)


def restart_nodes(machine, up):
    machine("restart")


def ways_to_restart():
    return islice(cycle((down_and_up, terminate_and_up, restart_nodes)), RESTARTS)


def test_one_machine_runs_every_task_once(tmp_path):
    machine, notes = Machine(tmp_path / "machine"), Notes(tmp_path / "notes")
    notes.install(machine, "storage-nodes = 1")
    up = f"up --detach --ports {free_port()} --http {free_port()}"
    try:
        machine(up)
        with load_on(machine):
            notes.await_every_queue()
            for restart in ways_to_restart():
                restart(machine, up)
                notes.await_every_queue()
        notes.check(machine)
    finally:
        machine.power_off()


def test_a_cluster_runs_every_task_once(servers, tmp_path):
    first, notes = servers[0], Notes(tmp_path / "notes")
    for server in servers:
        notes.install(server, f"[cluster]\nservers = {list(SERVERS)}")
    first("up --detach")
    for server in servers[1:]:
        server.join(first, "server")
    first.becomes("healthy", seconds=120)
    with load_on(first):
        notes.await_every_queue()
        for restart in ways_to_restart():
            for server in servers:
                restart(server, "up --detach")
                server.becomes("healthy", seconds=120)
                notes.await_every_queue()
    notes.check(first)
