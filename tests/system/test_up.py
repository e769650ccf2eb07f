"""`dida up` and `dida down`: one system in a folder, from before it starts until it has ended."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes import environment, free_port, until

pytestmark = pytest.mark.system
DIDA = [sys.executable, "-m", "dida.cli.main"]


def dida(folder: Path, *words: str) -> tuple[int, str]:
    """The exit status of a command, and what it has printed."""
    done = subprocess.run([*DIDA, *words], cwd=folder, env=environment(), capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def test_one_system_in_a_folder(tmp_path: Path) -> None:
    """A second one is refused while the first still starts; and that can be ended already, at any moment."""
    lock = tmp_path / ".dida/lock"
    words = [*DIDA, "up", "--detach", "--storage-nodes", "1", "--ports", str(free_port())]
    with subprocess.Popen(words, cwd=tmp_path, env=environment(), stdout=subprocess.DEVNULL) as first:
        until("it has claimed the folder", lock.exists)
        refusal = "dida: a system is running here already: dida down ends it\n"
        assert dida(tmp_path, "up", "--detach") == (2, refusal)
        assert dida(tmp_path, "down") == (0, "stopped\n")
        first.wait(10)
    assert dida(tmp_path, "down") == (2, "dida: no system of dida up runs in this folder\n")


def test_a_port_that_is_taken(tmp_path: Path) -> None:
    """It is named before anything starts."""
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        status, text = dida(tmp_path, "up", "--http", str(port))
    assert (status, text) == (2, f"dida: port {port} is in use, or may not be used: choose another --http\n")


def test_a_system_goes_on(tmp_path: Path) -> None:
    """After a line of its script has failed; and what needs no scheduler works without one."""
    (tmp_path / "script").write_text("write 13 1\n\nclient 14 three_increments\nread 13\n")
    words = "--detach", "--storage-nodes", "1", "--worker-nodes", "1", "--ports", str(free_port())
    status, text = dida(tmp_path, "up", "script", *words)
    assert status == 0, text
    log = tmp_path / ".dida/up.log"
    try:
        until("the script has ended", lambda: "\nplayed " in log.read_text())
        assert "\nscript line 3: client 14 three_increments: run r1-" in log.read_text()
        nodes = {node["role"]: node for node in json.loads(dida(tmp_path, "status", "-o", "json")[1])["nodes"]}
        assert set(nodes) == {"storage", "worker", "scheduler", "pcs", "http"}
        os.kill(nodes["scheduler"]["pid"], signal.SIGKILL)
        assert dida(tmp_path, "get", "13") == (0, "1\n")
        assert dida(tmp_path, "run", "13", "IncrementOperator", "--timeout", "1")[0] == 3
        state = tmp_path / ".dida/system.json"
        state.write_text("[]")
        damaged = f"dida: {state} is damaged: give --url, or end the system with dida down\n"
        assert dida(tmp_path, "get", "13") == (2, damaged)
    finally:
        assert dida(tmp_path, "down") == (0, "stopped\n")


def test_the_script_to_begin_with(tmp_path: Path) -> None:
    assert dida(tmp_path, "init")[0] == 0
    script = tmp_path / "script"
    script.write_text(re.sub(r":\d+", lambda port: f":{free_port()}", script.read_text()))
    status, text = dida(tmp_path, "play", "script")
    assert status == 0 and "2 runs: 2 done" in text, text
