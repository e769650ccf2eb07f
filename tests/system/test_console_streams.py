"""The puppetmaster shares its pipes and its terminal with a shell and other programs."""

import os
import select
import shlex
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.terminals import Terminal
from tools.harness.daemons import lives
from tools.harness.nodes import TWISTD, environment, free_port, until


def puppetmaster(*options):
    ports = ["--pcs", f"localhost:{free_port()}", "--debug-port", str(free_port())]
    return [*TWISTD, "-n", *options, "puppetmaster", *ports, "--history", "history"]


@pytest.fixture
def play(tmp_path, request):
    def start(script, output, words=None):
        (tmp_path / "script").write_text(script)
        with open(tmp_path / "script") as source:
            process = subprocess.Popen(
                words or puppetmaster(), cwd=tmp_path, env=environment(), stdin=source, stdout=output, stderr=output
            )
        request.addfinalizer(process.kill)
        return process

    return start


@pytest.fixture
def shell(tmp_path):
    variables = {"PS1": "shell$ ", "HISTFILE": ""}
    terminal = Terminal(
        ["env", "--default-signal", "bash", "--norc", "--noediting", "-i"], tmp_path, variables=variables
    )
    terminal.until("shell$ ")
    yield terminal
    if (tmp_path / "pid").exists() and lives(pid := int((tmp_path / "pid").read_text())):
        os.kill(pid, signal.SIGKILL)
    terminal.process.kill()
    terminal.process.wait()
    terminal.close()


def test_it_stops_its_nodes_and_ends_when_its_reader_has_gone(play):
    process = play(f"storage s1 localhost:{free_port()}\nwait 600000\n", subprocess.PIPE)
    assert any(line.startswith(b"ready ") for line in process.stdout)
    children = psutil.Process(process.pid).children(recursive=True)
    process.stdout.close()
    assert process.wait(60) == 1
    until("its nodes have ended", lambda: not any(lives(child.pid) for child in children))
    assert process.communicate()[1] == b""


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_pipe_keeps_its_flags_and_a_late_reader_gets_everything(play, is_blocking):
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    process = play("help\n" * 100, writing, [sys.executable, "-m", "dida.cli.main", "play", "script"])
    with open(reading, "rb") as reader:
        until("the pipe is full", lambda: not select.select([], [writing], [], 0)[1])
        assert os.get_blocking(writing) == is_blocking
        os.close(writing)
        assert reader.read().splitlines()[-1].startswith(b"played   100 commands")
    assert process.wait(60) == 0


def test_a_full_pipe_does_not_keep_it_from_stopping(play):
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb"):
        process = play("help\n" * 100 + "wait 600000\n", writing)
        until("the pipe is full", lambda: not select.select([], [writing], [], 0)[1])
        process.terminate()
        assert process.wait(60) == -signal.SIGTERM


def test_a_background_job_leaves_the_prompt_alone_and_ends_with_its_terminal(shell, tmp_path):
    (tmp_path / "script").write_text("wait 500\nhelp wait\nwait 600000\n")
    shell.type(shlex.join(puppetmaster("--pidfile=pid")) + " < script &\n")
    shell.until("example:")
    assert "s left" not in shell.raw
    pid = int((tmp_path / "pid").read_text())
    shell.type("exit\n")
    shell.end()
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), shell.master)  # the window closes
    until("it has ended", lambda: not lives(pid))


def test_job_control(shell, tmp_path):
    shell.type(shlex.join(puppetmaster("--pidfile=pid")) + "\n")
    shell.until_last("dida>")
    pid = int((tmp_path / "pid").read_text())
    for suspend in (lambda: shell.type("\x1a"), lambda: os.kill(pid, signal.SIGTSTP)):
        suspend()
        shell.until("\x1b[?2004l")
        shell.until("Stopped")
        shell.type("fg\n")
        shell.until_last("dida>")
        assert shell.mode != shell.found
    shell.type("\x1a")
    shell.until("Stopped")
    shell.type("kill %1\n")
    until("it has ended", lambda: not lives(pid))


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGQUIT])
def test_a_signal_leaves_the_terminal_as_it_was(tmp_path, request, number):
    words = ["prlimit", "--core=0", "env", "--default-signal", *puppetmaster()]
    terminal = Terminal(words, tmp_path)
    request.addfinalizer(terminal.close)
    terminal.until_last("dida>")
    with open(f"/proc/{terminal.process.pid}/fdinfo/0") as info:
        assert not int(info.read().split()[3], 8) & os.O_NONBLOCK
    terminal.process.send_signal(number)
    assert terminal.end() == -number
    assert terminal.mode == terminal.found
