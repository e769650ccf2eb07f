"""What TLS costs: reads of 50 connections with it, and without, in turns. And what strangers cost who only connect."""

from __future__ import annotations

import json
import selectors
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median

from benchmarks.common.bench import Bench
from benchmarks.common.load import LoadFailed, seen_fields, timed
from benchmarks.common.nodes import OPERATORS
from benchmarks.common.report import Beside, Figure, Row
from dida.client.sync import Client, connect
from dida.process.clock import utc
from dida.protocols.security.authority import create, issue
from dida.protocols.security.client import Access
from dida.protocols.security.identity import Identity
from tools.harness.memory import resident
from tools.harness.nodes import NodeProcess, environment, free_port

CONNECTIONS = 50
RUNS = 1000
"""In one measurement of chains."""
STRANGERS = 10_000
HALF_OPEN = """
import socket, sys
port, held, sent = int(sys.argv[1]), [], bytes.fromhex(sys.argv[3])
for number in range(int(sys.argv[2])):
    stranger = socket.socket()
    stranger.bind((f"127.0.0.{2 + number % 50}", 0))
    stranger.connect(("127.0.0.1", port))
    if len(sent) > 100:  # a whole hello
        stranger.sendall(sent)
        stranger.recv(1)
    elif number % 2:
        stranger.sendall(sent)
    held.append(stranger)
    if len(held) > 900:
        held.pop(0).close()
"""


class _Client:
    """Many connections to one node, each with one request at a time."""

    def __init__(self, port: int, context: ssl.SSLContext | None) -> None:
        self._sockets = []
        for _ in range(CONNECTIONS):
            plain = socket.create_connection(("localhost", port), 10)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._sockets.append(plain if context is None else context.wrap_socket(plain, server_hostname="localhost"))
        after = json.loads(self.ask("write key value").split(" ", 2)[2])["after"]
        self._read = f"read key {{{seen_fields(after)}}}"

    def ask(self, line: str) -> str:
        self._sockets[0].sendall(line.encode() + b"\n")
        return self._sockets[0].recv(2**16).decode()

    def load(self, seconds: float) -> float:
        """Return how many reads a second are answered."""
        taken, begun = [], {}
        line = f"{self._read}\n".encode()
        with selectors.DefaultSelector() as ready:
            for each in self._sockets:
                ready.register(each, selectors.EVENT_READ, each)
                begun[each] = time.perf_counter()
                each.sendall(line)
            end = time.perf_counter() + seconds
            while time.perf_counter() < end:
                for key, _ in ready.select(1):
                    found = key.data
                    if found.recv(2**16).endswith(b"\n"):
                        now = time.perf_counter()
                        taken.append(now - begun[found])
                        begun[found] = now
                        found.sendall(line)
        for each in self._sockets:
            each.recv(2**16)
        return CONNECTIONS * timed(taken).rate

    def patient(self, goes_on: Callable[[], bool]) -> float:
        """Return the 99th percentile, in ms, of reads with pauses of 2 ms."""
        taken = []
        while goes_on():
            begun = time.perf_counter()
            self.ask(self._read)
            taken.append(time.perf_counter() - begun)
            time.sleep(0.002)
        return timed(taken).p99

    def close(self) -> None:
        for each in self._sockets:
            each.close()


def tls(bench: Bench) -> Iterator[Row]:
    """Reads with TLS and without, by the same client, which is in Python: its share is in both."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        create(folder, "dida", utc())
        issue(folder, Identity("dida", "storage", "s1"), utc())
        certificate = issue(folder, Identity("dida", "runner", "me"), utc())
        nodes, clients = [], []
        for given, access in (((f"--tls={folder}",), Access.given(certificate)), ((), Access())):
            port = free_port()
            words = ("--id=s1", "--replica=1", f"--url=localhost:{port}", f"--storage=1=s1@localhost:{port}")
            nodes.append(NodeProcess("dida-storage", *words, *given, folder=folder, port=port))
            while "view 1" not in nodes[-1].output:
                time.sleep(0.05)
            clients.append(_Client(port, access.context))
        try:
            rates = [[client.load(bench.seconds) for client in clients] for _ in range(bench.turns)]
            count = int(STRANGERS * min(1.0, bench.seconds))
            strangers = [
                *_strangers(clients[0], nodes[0], count, "half-open connections", _hello()[:6]),
                *_strangers(clients[0], nodes[0], count // 10, "slow handshakes", _hello()),
            ]
        finally:
            for client, node in zip(clients, nodes, strict=True):
                client.close()
                node.end()
    ours, plain = (Figure(sorted(side)[len(side) // 2], "/s", tuple(side)) for side in zip(*rates, strict=True))
    yield Row(
        group="tls",
        what=f"reads with TLS, {CONNECTIONS} connections",
        dida=ours,
        beside=(Beside("without TLS", plain),),
    )
    yield from strangers
    yield from _whole(bench)


@contextmanager
def _up(*options: str) -> Iterator[tuple[float, Client]]:
    """A system of seven nodes by `dida up`, and its gateway: the seconds until all are ready, and a client."""
    dida = [sys.executable, "-m", "dida.cli.main"]
    with tempfile.TemporaryDirectory() as name:

        def run(*words: str) -> None:
            subprocess.run([*dida, *words], cwd=name, env=environment(), check=True, capture_output=True)

        begun = time.perf_counter()
        nodes = ("--storage-nodes", "4", "--worker-nodes", "2", "--operators", str(OPERATORS))
        run("up", "--detach", "--memory", "--ports", str(free_port()), *nodes, *options)
        taken = time.perf_counter() - begun
        try:
            system = json.loads(Path(name, ".dida/system.json").read_text())
            with connect(system["urls"][0], tls=f"{name}/.dida/tls/me.pem" if options else None) as client:
                yield taken, client
        finally:
            run("down")


def _whole(bench: Bench) -> Iterator[Row]:
    """Whole systems with TLS between all nodes, in turns with some without."""
    taken: dict[str, list[float]] = {"": [], "--tls": []}
    rates: dict[str, list[float]] = {"": [], "--tls": []}
    for _ in range(bench.turns):
        for option in taken:
            with _up(*filter(None, [option])) as (ready, client):
                taken[option].append(ready)
                for number in range(RUNS // 10):
                    client.storage.write(f"key{number}", "v")
                for inputs in (RUNS // 10, RUNS):  # the first ones find the operators, and each other
                    begun = time.perf_counter()
                    names = (f"key{number % (RUNS // 10)}" for number in range(inputs))
                    if any(outcome.reason for outcome in client.map(names, ["ReadWriteOperator"] * 3, at_once=20)):
                        raise LoadFailed("a run has failed")
                rates[option].append(RUNS / (time.perf_counter() - begun))
    for what, found, unit in (
        ("seven nodes by dida up, until ready", taken, "s"),
        ("chains of three with state, 20 at a time", rates, "/s"),
    ):
        plain, ours = (Figure(median(found[option]), unit, tuple(found[option])) for option in ("", "--tls"))
        yield Row(group="tls", what=f"{what}, TLS", dida=ours, beside=(Beside("without TLS", plain),))


def _hello() -> bytes:
    """Return what a client sends first."""
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, False, "localhost").do_handshake()
    return sent.read()


def _strangers(client: _Client, node: NodeProcess, count: int, name: str, sent: bytes) -> Iterator[Row]:
    """Read while others connect and do not finish their handshakes."""
    pid = node.process.pid
    end = time.monotonic() + 3
    before, memory = client.patient(lambda: time.monotonic() < end), resident(pid)
    others = subprocess.Popen([sys.executable, "-c", HALF_OPEN, str(node.port), str(count), sent.hex()])
    meanwhile, more = client.patient(lambda: others.poll() is None), resident(pid) - memory
    if others.returncode:
        raise LoadFailed(f"the {name} have ended early")
    what = f"{count:,} {name}, 900 at a time"
    yield Row(
        group="tls",
        what=f"{what}: p99 of reads",
        dida=Figure(meanwhile, "ms"),
        beside=(Beside("before", Figure(before, "ms")),),
    )
    yield Row(group="tls", what="memory of the node, more than before", dida=Figure(more / 2**20, "MiB"))
