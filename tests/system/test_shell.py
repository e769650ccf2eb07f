"""`monitor` in `dida shell`, in pipes and in a terminal."""

import signal
import sys
from contextlib import ExitStack, closing
from subprocess import PIPE, Popen

import pytest

from tests.support.terminals import Terminal
from tools.harness.netcat import ask
from tools.harness.nodes import environment


@pytest.fixture
def node(start_node, port):
    return start_node("dida-storage", "--id=s1", "--replica=1", port=port)


def command(node):
    return [sys.executable, "-m", "dida.cli.main", "shell", f"127.0.0.1:{node.port}"]


@pytest.fixture
def start_shell(node, fresh_interpreters):
    def start():
        process = Popen(command(node), env=environment(), stdin=PIPE, stdout=PIPE, stderr=PIPE, bufsize=0)
        cleanup.enter_context(process)
        cleanup.callback(process.kill)
        return process

    with ExitStack() as cleanup:
        yield start


@pytest.mark.parametrize("has_input_ended", [True, False])
@pytest.mark.parametrize("end", ["interrupt", "node", "output"])
def test_a_pipe_shows_events_until_something_ends_it(node, start_shell, has_input_ended, end):
    shell = start_shell()
    shell.stdin.write(b"monitor records\n")
    if has_input_ended:
        shell.stdin.close()
    assert shell.stdout.readline() == b"ok\n"
    ask(node.port, "read nobody")
    assert shell.stdout.readline().endswith(b"client -> s1  read nobody\n")
    assert b"no-such-record" in shell.stdout.readline()

    if end == "interrupt":
        shell.send_signal(signal.SIGINT)
        assert (shell.wait(30), shell.stderr.read().strip()) == (130, b"")
    elif end == "output":
        shell.stdout.close()
        assert (shell.wait(30), shell.stderr.read()) == (0, b"")
    else:
        node.kill()
        assert shell.wait(30) == (0 if has_input_ended else 3)
        [complaint] = shell.stderr.readlines()
        assert b"lost the connection" in complaint


def test_a_pipe_ends_unless_its_last_line_is_an_accepted_untagged_monitor(start_shell):
    for lines, replies in {
        b"monitor commit\nmonitor gossip\nread monitor\n": [b"ok", b"ok", b"error"],
        b"monitor commit\n\n": [b"ok"],
        b"monitor gosip\n": [b"error"],
        b'#1 monitor {"deadline":0}\n': [b"#1"],
        b"write monitor 1": [b"ok"],
    }.items():
        shell = start_shell()
        output, complaints = shell.communicate(lines, 30)
        assert [line.split()[0] for line in output.splitlines()] == replies
        assert (shell.returncode, complaints) == (int(b"error" in replies), b"")


def test_a_terminal_shows_events_until_the_next_line(node, tmp_path):
    with closing(Terminal(command(node), tmp_path)) as terminal:
        terminal.until("> ")
        for next_line, shown in (("\r", "\n> "), ("read typed\r", "error no-such-record typed\r\n> ")):
            terminal.type("monitor records\r")
            terminal.until("ok")
            ask(node.port, "read nobody")
            terminal.until("client -> s1  read nobody")
            terminal.type(next_line)
            terminal.until(shown)
            ask(node.port, "read unseen")

        terminal.type("monitor\r")
        terminal.until("ok")
        terminal.type("\x04")
        assert terminal.end() == 0
        assert "unseen" not in terminal.raw
        assert terminal.mode == terminal.found


@pytest.mark.parametrize(("first", "status"), [(b"status", 0), (b"read nobody", 1)])
def test_a_pipe_exits_with_1_after_an_error(start_shell, first, status):
    shell = start_shell()
    output, _ = shell.communicate(first + b"\nwrite colour red\n", 60)
    assert (shell.returncode, output.splitlines()[-1][:2]) == (status, b"ok")
