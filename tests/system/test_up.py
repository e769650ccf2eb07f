"""`dida up` and `dida down`: one system in a folder, from before it starts until it has ended."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
from fcntl import LOCK_EX, flock
from pathlib import Path

import pytest
from click.testing import CliRunner

from dida import connect
from dida.cli.main import main
from dida.process.clock import time_of_day
from dida.storage.disk import archive
from tests.support.whole import OPERATORS
from tests.system.support.up import DIDA, SMALL, dida, running
from tools.harness.nodes import environment, free_port, until

pytestmark = pytest.mark.system


@pytest.mark.release
@pytest.mark.usefixtures("fresh_interpreters")
def test_one_system_in_a_folder(tmp_path: Path) -> None:
    """A second one is refused while the first still starts; and that can be ended already, at any moment."""
    lock = tmp_path / ".dida/lock"
    words = [*DIDA, "up", "--detach", "--data", "data", "--storage-nodes", "1", "--ports", str(free_port())]
    with subprocess.Popen(words, cwd=tmp_path, env=environment(), stdout=subprocess.DEVNULL) as first:
        until("it has claimed the folder", lock.exists)
        refusal = "dida: a system is already running here: stop it with dida down\n"
        assert dida(tmp_path, "up", "--detach") == (2, refusal)
        assert dida(tmp_path, "down") == (0, "stopped\n")
        first.wait(60)
    assert dida(tmp_path, "down") == (2, "dida: no system is running in this directory: start one with dida up\n")


def test_a_port_that_is_taken(tmp_path: Path) -> None:
    """It is named before anything starts."""
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        status, text = dida(tmp_path, "up", "--http", str(port))
    assert (status, text) == (2, f"dida: port {port} is in use or not permitted: choose another --http\n")


@pytest.mark.essential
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


@pytest.mark.essential
def test_the_script_to_begin_with(tmp_path: Path) -> None:
    assert dida(tmp_path, "init")[0] == 0
    script = tmp_path / "script"
    script.write_text(re.sub(r":\d+", lambda port: f":{free_port()}", script.read_text()))
    status, text = dida(tmp_path, "play", "script")
    assert status == 0 and "2 runs: 2 done" in text, text


MORE = """
import os, dida
from operators.greet import shout

@dida.operator(name="Where")
def where(text: str) -> str:
    return f"{__name__} {os.environ.get('PLACE')}"
"""


def test_a_new_project_runs_its_app_in_scripts_and_deploys_with_or_without_a_folder(tmp_path):
    dida(tmp_path, "init")
    config = tmp_path / "dida.toml"
    config.write_text(config.read_text().replace("# env-file", "env-file"))
    (tmp_path / ".env").write_text("PLACE=here")
    (tmp_path / "operators" / "more.py").write_text(MORE)
    (tmp_path / "where").write_text("operator Where 0")
    (tmp_path / "ask").write_text(ask := 'client x where\nexpect-run LAST done "operators.more here"\n')
    nodes = (f"{node} localhost:{free_port()}\n" for node in ("storage s1", "worker w1", "scheduler sc1"))
    (tmp_path / "script").write_text("".join(nodes) + ask)
    status, text = dida(tmp_path, "play", "script")
    assert status == 0 and "1 done" in text, text
    with running(tmp_path, "ask"):
        until("the script is played", lambda: "1 done" in (tmp_path / ".dida" / "up.log").read_text())
        status, text = dida(tmp_path / "operators", "deploy")
        assert status == 0 and "warning" not in text, text
        assert dida(tmp_path, "run", "x", "Where") == (0, "operators.more here\n")
        status, text = dida(tmp_path, "deploy", "operators")
        assert status == 0 and "(2 files)" in text and "deployed as a plain folder" in text, text
        assert dida(tmp_path, "run", "Ada", "Greet", "Shout") == (0, "HELLO ADA, VISIT 1\n")


def nodes_of(folder):
    return {node["id"]: node for node in json.loads(dida(folder, "status", "-o", "json")[1])["nodes"]}


def test_a_new_project_is_persistent(tmp_path):
    """dida.toml supplies the data directory and node options, and flags override it."""
    dida(tmp_path, "init")
    with (tmp_path / "dida.toml").open("a") as file:
        file.write('[storage]\nmax_memory = "300M"\n')
    with running(tmp_path) as text:
        assert "memory-only" not in text
        nodes = nodes_of(tmp_path)
        assert "s2" not in nodes and nodes["s1"]["max_memory"] == 300 * 2**20
        dida(tmp_path, "put", "k", "v")
        assert dida(tmp_path, "down") == (0, "stopped\n")
    with running(tmp_path, "--memory") as text:
        assert "memory-only" in text and "used --data data" in text
        assert "memory-only" in dida(tmp_path, "down")[1]
    with running(tmp_path):
        assert dida(tmp_path, "get", "k") == (0, "v\n")


@pytest.mark.release
def test_commands_do_not_reach_another_project(tmp_path, monkeypatch):
    """Not through a stale state file, a dead node's port, or the default address."""
    mine, other, port = tmp_path / "mine", tmp_path / "other", free_port()
    state = mine / ".dida/system.json"
    with running(mine, port=port):
        stale = state.read_bytes()
    state.write_bytes(stale)
    assert "is not running" in dida(mine, "get", "k")[1]
    with running(other, port=port):
        dida(other, "put", "k", "v")
        status, text = dida(mine, "delete", "k")
        assert status == 3 and str(other) in text
        with (mine / ".dida/lock").open() as lock:
            flock(lock, LOCK_EX)
            assert dida(mine, "delete", "k")[0] == 3
        state.unlink()
        monkeypatch.chdir(mine)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setattr("dida.cli.connection.DEFAULT", nodes_of(other)["sc1"]["url"])
        assert CliRunner().invoke(main, ["delete", "k"]).exit_code == 3
        assert dida(other, "get", "k") == (0, "v\n")


@pytest.mark.parametrize(
    ("seconds", "flags", "interrupted"), [(25, (), 1), (25, ("--wait", "0.3"), 1), (2, ("--wait",), 0)]
)
def test_down_names_or_awaits_unfinished_runs(tmp_path, seconds, flags, interrupted):
    (tmp_path / "operators").mkdir()
    (tmp_path / "operators/ops.py").write_text(OPERATORS)
    with running(tmp_path):
        run = dida(tmp_path, "run", str(seconds), "Sleeps", "--detach")[1].strip()
        status, text = dida(tmp_path, "down", *flags)
    assert (status, text.count(f"{run}  Sleeps")) == (0, interrupted), text


def test_down_reports_a_storage_node_that_fails_to_stop(tmp_path):
    """The node is paused with a fatal signal pending, which arrives when the shutdown resumes it."""
    with running(tmp_path):
        pid = nodes_of(tmp_path)["s1"]["pid"]
        os.kill(pid, signal.SIGSTOP)
        until("it is paused", lambda: ") T " in Path(f"/proc/{pid}/stat").read_text())
        os.kill(pid, signal.SIGUSR2)
        status, text = dida(tmp_path, "down")
    assert status == 1 and "storage s1 did not stop cleanly (signal SIGUSR2)" in text, text


@pytest.mark.parametrize("line", ["clinet 1 app", "populate missing", "crash s9"])
def test_a_bad_script_starts_nothing(tmp_path, line):
    (tmp_path / "bad").write_text(f"status\n{line}\n")
    status, text = dida(tmp_path, "up", "bad", *SMALL, "--ports", str(free_port()))
    assert dida(tmp_path, "down")[0] == 2
    assert status == 2 and text.startswith(f"dida: bad line 2: {line}: ")


@pytest.mark.release
def test_a_slow_reader_gets_all_output_of_a_script(tmp_path):
    (tmp_path / "script").write_text("help\n" * 100)
    with subprocess.Popen([*DIDA, "play", "script"], cwd=tmp_path, env=environment(), stdout=subprocess.PIPE) as play:
        play.stdout.readline()
        with pytest.raises(subprocess.TimeoutExpired):
            play.wait(3)
        assert play.stdout.read().splitlines()[-1].startswith(b"played ")


@pytest.mark.release
@pytest.mark.usefixtures("fresh_interpreters")
def test_populate_from_a_script(tmp_path):
    """Without --csv a quoted value keeps its quotes, with a note; escape codes are not echoed."""
    (tmp_path / "f").write_bytes(b'city,"Lisbon, PT"\r\nc,\x1b[2J\r\n')
    lines = "populate f", "expect c \x1b[2J", "populate f --csv", "expect city Lisbon, PT"
    (tmp_path / "script").write_text("\n".join([f"storage s1 localhost:{free_port()}", *lines]))
    status, text = dida(tmp_path, "play", "script")
    assert status == 0 and text.count("note: f line 1") == 1 and "\x1b" not in text, text


INPUTS = Path(__file__).parents[1] / "cli" / "inputs"


def test_the_records_of_a_named_storage_cluster_are_opened(tmp_path):
    """Release 0.2 has written the name into the data directory, so no other setting opens it."""
    archive.create(tmp_path / "data" / "s1", "s1", 1, "shop")
    shutil.copy(INPUTS / "storage-cluster.toml", tmp_path / "dida.toml")
    with running(tmp_path):
        assert dida(tmp_path, "put", "k", "v")[0] == 0
    with running(tmp_path):
        assert dida(tmp_path, "get", "k") == (0, "v\n")


def test_a_schedule_that_was_removed_during_a_stop_does_not_fire(tmp_path):
    """Without any setting, the records and the ports outlast the stop too."""
    config = tmp_path / "dida.toml"
    config.write_text('[schedules.old]\nevery = "1s"\noverlap = "allow"\ninput = "k"\noperators = "IncrementOperator"')
    with running(tmp_path, port=(port := free_port())):
        dida(tmp_path, "put", "k", "1")
        url = nodes_of(tmp_path)["sc1"]["url"]
    stopped = time_of_day()
    config.write_text("")
    until("the schedule is overdue", lambda: time_of_day() > stopped + 1)
    with running(tmp_path, port=port) as text, connect(url) as client:
        assert "deleted  schedule old" in text
        assert client.storage.read("k").value
        assert [run for run in client.runs().runs if run.start > stopped] == []
    assert not (tmp_path / ".dida/unapplied").exists()
