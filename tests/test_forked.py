"""Forked programs behave like fresh ones."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness import forked
from tools.harness.nodes import environment

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks them")]


def is_forked(pid):
    return Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"\0" * 100)


def test_a_forked_node_is_a_child_with_its_own_command_line(start_node, port):
    node = start_node("dida-worker", "--id", "w1", port=port)
    assert is_forked(node.pid) and node.status()["pid"] == node.pid
    assert b"dida-worker\0--id\0w1" in Path(f"/proc/{node.pid}/cmdline").read_bytes()
    node.kill()
    assert node.process.returncode == -signal.SIGKILL


def test_proc_shows_the_environment_of_a_forked_node(start_node, port, monkeypatch):
    monkeypatch.setenv("COLOR", "green")
    node = start_node("dida-worker", "--id", "w1", port=port)
    assert is_forked(node.pid)
    assert b"COLOR=green" in Path(f"/proc/{node.pid}/environ").read_bytes().split(b"\0")


def test_other_interpreter_settings_get_a_fresh_process(start_node, port, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    assert not is_forked(start_node("dida-worker", "--id", "w1", port=port).pid)


@pytest.mark.parametrize("words", [["--version"], ["nonsense"], ["down"]])
def test_output_and_status_are_those_of_a_fresh_process(words, tmp_path, monkeypatch):
    asked, start = [], forked.template.start
    monkeypatch.setattr(forked.template, "start", lambda *words: asked.append(start(*words)) or asked[-1])

    def run():
        command = [sys.executable, "-m", "dida.cli.main", *words]
        done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, timeout=120)
        return done.returncode, done.stdout, done.stderr

    first = run()
    assert asked and all(asked)
    monkeypatch.setattr(forked, "template", None)
    assert first == run()
