"""Debian's telnet in a pseudo-terminal, on the port of each kind of node."""

import itertools
import shutil
import termios
from contextlib import closing, contextmanager

import pytest

from tests.support.terminals import Terminal
from tools.harness.netcat import Netcat, ask
from tools.harness.nodes import TWISTD, free_port, until

pytestmark = pytest.mark.skipif(not shutil.which("inetutils-telnet"), reason="it takes inetutils-telnet")

ROLES = ("storage", "scheduler", "worker", "pcs", "debug")
TAGS = itertools.count()


@pytest.fixture(scope="module")
def ports(tmp_path_factory):
    ports = {role: free_port() for role in ROLES}
    options = ["--pcs", f"localhost:{ports['pcs']}", "--history", "history", "--debug-port", str(ports["debug"])]
    with closing(Terminal([*TWISTD, "-n", "puppetmaster", *options], tmp_path_factory.mktemp("telnet"))) as console:
        console.until("> ")
        console.type("debug\r")
        for role in ("storage", "scheduler", "worker"):
            console.type(f"{role} {role}1 localhost:{ports[role]}\r")
        console.type("write a 1\rupdateIfValueIs a 1 2\r")
        console.until("updated")
        yield ports


def run_command(telnet, command):
    """Run one of the client's own commands."""
    telnet.type("\x1d")
    telnet.until("telnet> ")
    telnet.type(f"{command}\r")


def ping(telnet):
    tag = next(TAGS)
    telnet.type(f"#{tag} ping\r")
    telnet.until(f"#{tag} ok")


@contextmanager
def connected(port, folder, mode="line"):
    # The client traces the options that it receives, which gives the tests something to wait for.
    (folder / ".telnetrc").write_text("DEFAULT toggle options\n")
    target = f"-{port}" if mode == "negotiation" else str(port)
    arguments = ["inetutils-telnet", "--", "127.0.0.1", target]
    with closing(Terminal(arguments, folder, variables={"HOME": str(folder)})) as telnet:
        telnet.until("Escape character")
        if mode == "negotiation":
            telnet.until("RCVD WONT SUPPRESS GO AHEAD")
        else:
            ping(telnet)
        if mode == "character":
            run_command(telnet, "mode character")
            telnet.until("RCVD WONT ECHO")
        until(
            "the terminal edits and echoes", lambda: telnet.mode[3] & termios.ICANON and telnet.mode[3] & termios.ECHO
        )
        ping(telnet)
        yield telnet


@pytest.mark.parametrize(
    ("role", "mode"), [*((role, "line") for role in ROLES), ("storage", "character"), ("storage", "negotiation")]
)
def test_replies_are_shown_after_every_key(ports, tmp_path, role, mode):
    with connected(ports[role], tmp_path, mode) as telnet:
        for key in "\x03\x1a\x1c":  # Ctrl-C, Ctrl-Z, Ctrl-\
            telnet.type(f"cancelled{key}")
            telnet.until("RCVD WILL TIMING MARK")
            ping(telnet)
        for key in "\x04\x0f":  # Ctrl-D, Ctrl-O
            telnet.type(key)
            ping(telnet)

        telnet.type("help Über\r")
        telnet.until("error bad-request")
        telnet.type("exit\r")
        telnet.until("did you mean quit?")
        telnet.type("quit\r")
        telnet.until("Connection closed")


def test_keys_that_are_sent_one_by_one_make_a_line(ports, tmp_path):
    """The client stays in character mode until the node declines it, which a paused node cannot do."""
    with connected(ports["worker"], tmp_path) as telnet:
        assert ask(ports["pcs"], "pause worker1") == "ok"
        try:
            run_command(telnet, "mode character")
            until("the terminal passes on each key", lambda: not telnet.mode[3] & termios.ICANON)
            telnet.type("\x03#Über pix\x7fng\r\x1d")
            telnet.until("telnet> ")  # it has read the keys before this one
        finally:
            assert ask(ports["pcs"], "resume worker1") == "ok"
        telnet.type("\r")
        telnet.until("#Über ok")


def test_a_word_is_stored_intact_or_refused(ports, tmp_path):
    with connected(ports["storage"], tmp_path) as telnet:
        for word in ("Über", "SÃO", "Último", "моя", "✓", "日本語", "Åse"):
            telnet.type(f"write word {word}\r")
            telnet.until("telnet damages")
        assert ask(ports["storage"], "read word") == "error no-such-record word"

        for typed, stored in (("größer", "größer"), (r'"\u00dcber"', "Über")):
            telnet.type(f"write word {typed}\rread word\r")
            telnet.until(f"ok {stored} ")


def test_commands_of_the_client_spoil_no_line(ports, tmp_path):
    with connected(ports["storage"], tmp_path) as telnet:
        for command, shown in (("send synch ayt", "[yes]"), ("mode line", "RCVD DONT LINEMODE")):
            run_command(telnet, command)
            telnet.until(shown)
            ping(telnet)


@pytest.mark.parametrize("role", ROLES)
def test_a_last_line_without_a_newline_is_refused(ports, role):
    with Netcat(ports[role]) as netcat:
        netcat.send_raw(b"ping")
        netcat.half_close()
        assert "end it with a newline" in netcat.line()


def test_monitor_shows_another_client_until_the_next_line(ports, tmp_path):
    with connected(ports["storage"], tmp_path) as telnet:
        telnet.type("monitor records\r")
        telnet.until("\nok")
        ask(ports["storage"], "write seen 1")
        telnet.until("client -> storage1  write seen 1")
        telnet.until("storage1 -> client  ok 1.1")
        ping(telnet)


def test_a_monitor_in_a_pipe_outlives_its_input(ports):
    with Netcat(ports["storage"]) as netcat:
        netcat.send("monitor records")
        netcat.half_close()
        assert netcat.line() == "ok"
        ask(ports["storage"], "read piped")
        assert netcat.line().endswith("client -> storage1  read piped")
