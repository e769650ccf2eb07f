"""How long a person's ways in take, beside the line protocol in the same run: HTTP, and the command `dida`."""

from __future__ import annotations

import os
import selectors
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

from benchmarks.common.bench import Bench
from benchmarks.common.load import Load, LoadFailed, closed_loop, timed
from benchmarks.common.nodes import chains, populate, storage
from benchmarks.common.report import Beside, Figure, Row
from tools.harness.nodes import NodeProcess, free_port, until

CHAIN = ("AsyncOperator",) * 3
CONNECTIONS = 50
RUNS = 1000
"""In one measurement of the rate."""


def _request(operators: tuple[str, ...]) -> bytes:
    names = ",".join(f'"{name}"' for name in operators)
    body = f'{{"input":"x","operators":[{names}]}}'
    head = "POST /v1/runs HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nPrefer: wait=30\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


class _Connection:
    """A connection that is kept, with at most one request on it."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 30)
        self._received = b""

    def take(self) -> bool:
        """Read what has come; return True if it is a whole response."""
        self._received += self.socket.recv(2**16)
        head, found, body = self._received.partition(b"\r\n\r\n")
        if not found or len(body) < int(head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0]):
            return False
        if not head.startswith(b"HTTP/1.1 200") or b'"state":"done"' not in body:
            raise LoadFailed(self._received.decode())
        self._received = b""
        return True


def _one_by_one(port: int, count: int) -> Load:
    line, taken = _Connection(port), []
    with line.socket:
        for _ in range(count):
            begun = time.perf_counter()
            line.socket.sendall(_request(CHAIN))
            while not line.take():
                pass
            taken.append(time.perf_counter() - begun)
    return timed(taken)


def _at_once(port: int) -> float:
    lines = [_Connection(port) for _ in range(CONNECTIONS)]
    with selectors.DefaultSelector() as ready:
        begun, started, ended = time.perf_counter(), 0, 0
        for line in lines:
            ready.register(line.socket, selectors.EVENT_READ, line)
            line.socket.sendall(_request(CHAIN))
            started += 1
        while ended < RUNS:
            for key, _ in ready.select(30):
                if key.data.take():
                    ended += 1
                    if started < RUNS:
                        key.data.socket.sendall(_request(CHAIN))
                        started += 1
        took = time.perf_counter() - begun
    for line in lines:
        line.socket.close()
    return RUNS / took


@contextmanager
def gateway(scheduler: int) -> Iterator[NodeProcess]:
    """An HTTP entry that listens."""
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        words = ("--id", "g1", "--url", f"http://127.0.0.1:{port}", "--scheduler", f"127.0.0.1:{scheduler}")
        node = NodeProcess("dida-http", *words, folder=Path(folder), port=port)
        try:
            until("the gateway listens", lambda: f"starting on {port}" in node.output)
            yield node
        finally:
            node.end()


def http(bench: Bench) -> Iterator[Row]:
    """Chains of three over HTTP, and the same by lines."""
    count = max(50, int(300 * bench.seconds))
    with chains(1) as system, gateway(system.port) as node:
        port = node.port
        assert port is not None
        system.one_by_one(20, *CHAIN)
        _one_by_one(port, 20)
        ours, lines = bench.in_turns(lambda: _one_by_one(port, count), lambda: system.one_by_one(count, *CHAIN))
        rates = [(_at_once(port), system.at_once(RUNS, CHAIN, window=CONNECTIONS)) for _ in range(bench.turns)]
    halves = [_figure([load.p50 for load in side], "ms") for side in (ours, lines)]
    yield Row(
        group="http",
        what="chain of 3 over HTTP, one at a time",
        dida=halves[0],
        beside=(Beside("by lines", halves[1]),),
        raw={"http": ours, "lines": lines},
    )
    by_http, by_lines = (_figure(side, "/s") for side in zip(*rates, strict=True))
    yield Row(
        group="http",
        what=f"chain of 3 over HTTP, {CONNECTIONS} at once",
        dida=by_http,
        beside=(Beside("by lines", by_lines),),
    )


def _figure(values: list[float] | tuple[float, ...], unit: str) -> Figure:
    return Figure(sorted(values)[len(values) // 2], unit, tuple(values))


def command(bench: Bench) -> Iterator[Row]:
    """The whole process of a short command, whose modules are compiled as in an installation."""
    room = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    dida = os.path.join(os.path.dirname(sys.executable), "dida")
    with chains(1) as system:
        asked = ("get", "key1", "--url", f"localhost:{system.port}")
        for what, words in (("dida --help", ("--help",)), ("dida get KEY", asked)):
            taken = []
            for _ in range(5 * bench.turns + 1):
                begun = time.perf_counter()
                subprocess.run([dida, *words], check=True, capture_output=True, env=room)
                taken.append(1000 * (time.perf_counter() - begun))
            yield Row(group="cli", what=what, dida=_figure(taken[1:], "ms"))


def _cpu(pid: int) -> float:
    """Return the CPU seconds that the threads of a process have taken."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def metrics(bench: Bench) -> Iterator[Row]:
    """What reads cost a node that is scraped once a turn, beside one without metrics; and a second one, for the noise.

    The ratios are those of each turn: the machine gets slower and faster.
    """
    scraped = free_port()
    with storage(1) as plain, storage(1, f"--metrics={scraped}") as counted, storage(1) as again:
        nodes = [(side.ports[1], side.nodes[1].pid) for side in (plain, counted, again)]
        for port, _ in nodes:
            populate(port)
        taken: list[list[float]] = [[] for _ in nodes]
        for turn in range(7 * bench.turns):
            for place in sorted(range(len(nodes)), reverse=turn % 2 == 1):
                port, pid = nodes[place]
                before = _cpu(pid)
                if place == 1:
                    with urlopen(f"http://127.0.0.1:{scraped}/metrics", timeout=10) as answer:
                        answer.read()
                reads = closed_loop(port, CONNECTIONS, 1, bench.seconds, "read key%d").rate * bench.seconds
                taken[place].append((_cpu(pid) - before) / reads * 100_000)
    ratios, noise = ([one / other for one, other in zip(side, taken[0], strict=True)] for side in taken[1:])
    yield Row(
        group="metrics",
        what="CPU with metrics to that without, reads",
        dida=_figure(ratios, ""),
        beside=(Beside("a second node without", _figure(noise, "")),),
        more=f"{_figure(taken[0], 's')} for 100,000 reads without, {_figure(taken[1], 's')} with",
    )
