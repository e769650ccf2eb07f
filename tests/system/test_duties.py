"""The errors of the supervisor's duties reach the status."""

import json
import os
import signal

import pytest

from tests.system.support.up import dida
from tools.harness.nodes import free_port, until


@pytest.mark.release
def test_an_unwritable_roster_degrades_the_status_even_after_the_pcs_is_replaced(tmp_path):
    def status():
        return json.loads(dida(tmp_path, "status", "-o", "json")[1].splitlines()[0])

    def names_the_roster():
        now = status()
        return now["verdict"] == "degraded" and any("cannot update its roster" in each for each in now["reasons"])

    (tmp_path / "dida.toml").write_text(f"worker-nodes = 1\nports = {free_port()}\n[cluster]\n[queues.mail]\n")
    code, text = dida(tmp_path, "up", "--detach", "--host", "127.0.0.77")
    try:
        assert code == 0, text
        obstacle = tmp_path / ".dida/cluster/revoked.new"  # unlike a file mode, this also stops root
        obstacle.mkdir()
        obstacle.with_suffix("").write_text("\n")
        until("the status names the roster", names_the_roster)
        os.kill(next(node["pid"] for node in status()["nodes"] if node["role"] == "pcs"), signal.SIGKILL)
        until("the new PCS names it too", names_the_roster)
        obstacle.rmdir()
        until("it is healthy", lambda: status()["verdict"] == "healthy")
    finally:
        dida(tmp_path, "down")
