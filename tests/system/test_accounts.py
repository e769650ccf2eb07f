"""A real second account at the ports and files of `dida up`."""

import json
import os
import re
import signal
import socket
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dida.machine.project.locate import read_state
from tests.support.apps import write
from tools.harness.machines import Machine
from tools.harness.nodes import free_port
from tools.harness.secured import SECURED

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="only root can become another account"),
    pytest.mark.skipif(SECURED, reason="TLS replaces the accounts"),
]

STRANGER, RUNNER = 54321, 54322
SECRET = "card-4111-"
TASKS = """
import dida

@dida.task
def echo(text: str) -> str:
    return text + "!"
"""
SENDER = """
import os, dida, tasks
import dida.client.connections.gateway_blobs, encodings.idna

def send(text):
    assert tasks.echo.enqueue(text).value() == text + "!"
    with dida.connect() as d:
        assert d.blobs.put(text.encode()).open().read() == text.encode()

send("a" * 3_000_000)  # this loads all the code, which the other account may be unable to read
if not os.fork():
    os.setgroups([]), os.setgid(54322), os.setuid(54322)
    send("b" * 3_000_000)
    os._exit(0)
assert os.wait()[1] == 0
"""


@pytest.fixture(scope="module")
def machine():
    with TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        machine = Machine(folder)
        settings = f"ports = {free_port()}\nworker-nodes = 1\nstorage-nodes = 1\ndata = 'data'\n"
        settings += f"[app]\nmodules = ['tasks']\n[access]\nrunner = [{RUNNER}]\n"
        write(machine.folder, {"dida.toml": settings, "tasks.py": TASKS})
        try:
            machine("up --detach")
            yield machine
        finally:
            machine.power_off()


@contextmanager
def account(uid):
    os.setegid(uid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def connect(uid, port):
    with account(uid):
        connection = socket.socket()
    connection.settimeout(60)
    connection.connect(("127.0.0.1", port))
    return connection


def ask(uid, port, text):
    with connect(uid, port) as connection, connection.makefile(errors="replace") as replies:
        connection.sendall(text.encode())
        if " HTTP/" not in text:
            connection.shutdown(socket.SHUT_WR)
        return replies.read()


def post(uid, machine, path, fields, *headers):
    body = json.dumps(fields)
    head = [f"POST {path} HTTP/1.0", "Content-Type: application/json", f"Content-Length: {len(body)}", *headers]
    return ask(uid, port_of(read_state(machine.folder / ".dida").http), "\r\n".join([*head, "", body]))


def port_of(url):
    return int(url.rpartition(":")[2])


def listening_ports(machine):
    own = set()
    for pid in machine.processes():
        for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
            with suppress(OSError):
                own.add(os.readlink(descriptor))
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
    return {int(row[1].partition(":")[2], 16) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own}


def test_every_port_refuses_another_account_and_serves_the_owner(machine):
    of_lines = {port_of(node["url"]) for node in machine.nodes().values() if node["role"] != "http"}
    ports = listening_ports(machine)
    assert len(of_lines) == 4 and ports > of_lines
    for port in ports:
        request = "status\n" if port in of_lines else "GET /metrics HTTP/1.0\r\n\r\n"
        assert f"the account {STRANGER} lacks the role viewer" in ask(STRANGER, port, request)
        assert ask(0, port, request).startswith(("ok", "HTTP/1.0 200"))
    gateway = port_of(read_state(machine.folder / ".dida").http)
    for probe in ("/healthz", "/readyz"):
        assert ask(STRANGER, gateway, f"GET {probe} HTTP/1.0\r\n\r\n").startswith("HTTP/1.0 200")


def test_a_line_that_is_sent_just_before_closing_has_no_effect(machine):
    storage = machine.nodes()["s1"]
    port = port_of(storage["url"])
    os.kill(storage["pid"], signal.SIGSTOP)
    with connect(STRANGER, port) as connection:
        connection.sendall(b"write planted 1\n")
    os.kill(storage["pid"], signal.SIGCONT)
    assert ask(0, port, "write own 1\n").startswith("ok")
    assert "no-such-record" in ask(0, port, "read planted\n")


def test_no_file_gives_another_account_an_argument_or_a_result(machine):
    with machine.connect() as d:
        for text in (SECRET, SECRET * 300_000):
            assert d.options(durable=True).call("echo", text) == text + "!"
    files = list(machine.root.rglob("*"))

    def with_secret():
        for path in files:
            with suppress(OSError):
                if SECRET.encode() in path.read_bytes():
                    yield path

    assert any("blobs" in path.parts for path in with_secret())
    with account(STRANGER):
        assert list(with_secret()) == []


def test_a_runner_sends_three_megabytes_but_cannot_deploy(machine):
    assert machine.popen([sys.executable, "-c", SENDER]).wait(120) == 0
    code = {"files": {"planted.py": ""}}
    assert f"the account {RUNNER} lacks the role admin" in post(RUNNER, machine, "/v1/deployments", code)
    assert "loopback" in post(0, machine, "/v1/deployments", code, "X-Forwarded-For: 192.0.2.1")


def test_an_idempotency_key_is_the_same_for_all_accounts(machine):
    run = {"input": "a", "operators": ["echo"]}
    replies = [post(uid, machine, "/v1/runs", run, "Idempotency-Key: one") for uid in (0, RUNNER)]
    assert len({re.search(r'"run": ?"(.+?)"', reply)[1] for reply in replies}) == 1


def test_the_status_says_that_changed_rules_need_a_new_start(machine):
    assert "[access]" not in machine("status")
    with (machine.folder / "dida.toml").open("a") as file:
        file.write("viewer = ['*']\n")
    assert "run dida down and dida up to apply [access]" in " ".join(machine("status").split())
