"""Root runs the commands that write files, in the project of another account."""

import os

import pytest

from tools.harness.machines import Machine
from tools.harness.nodes import free_port

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

ACCOUNT = 54321


def test_the_account_owns_all_that_root_leaves(tmp_path, request):
    machine = Machine(tmp_path / "project")
    request.addfinalizer(machine.power_off)
    os.chown(machine.folder, ACCOUNT, ACCOUNT)
    backups = tmp_path / "backups"

    def run(*lines):
        for line in lines:
            machine(line)
        made = [*machine.folder.rglob("*"), *tmp_path.glob("backups"), *backups.rglob("*")]
        left = [path for path in made if path.lstat().st_uid != ACCOUNT and path != machine.home]
        assert left == []

    run("init", "ca init", "ca issue admin alice", "ca renew alice", "token new admin bob", "token revoke bob")
    run(
        f"up --detach --worker-nodes 1 --ports {free_port()} --http {free_port()}",
        "put a 1",
        f"backup create {backups}/shop",
        "down",
    )
    run("backup data/s1 saved", "restore saved restored/s1", "data force --yes restored/s1", f"recover {backups}/shop")
