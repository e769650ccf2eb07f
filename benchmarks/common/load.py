"""Load on a line server: by lineload, a C program that is compiled when it is needed, and from Python.

Python is for what C can't do here (many different lines, chains), and for machines without a compiler; a client in
Python takes about as much of the machine as a bare server does, so it does not measure the last few percent.

A line for a storage node is sent with the JSON object that DIDA's clients and workers add to it.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
import statistics
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from pathlib import Path

from attrs import frozen

from tools.harness.netcat import Netcat

BUILD = Path(__file__).resolve().parents[2] / "build"
UPDATES = ("write ", "updateif ")
_PRINTED = re.compile(r"(\d+) req/s p50 (\d+) us p99 (\d+) us errors (\d+)(?: last: (.*))?")


class NoCompiler(Exception):
    """This machine has no C compiler."""


class LoadFailed(Exception):
    """The server answered with errors, or hung up."""


@frozen
class Load:
    """The result of one load: requests a second, and the time of a request in milliseconds."""

    rate: float
    p50: float
    p99: float


class Session:
    """Adds a client's JSON object to the lines for a storage node. Other lines stay as they are."""

    def __init__(self, port: int) -> None:
        self.name = secrets.token_hex(8)
        self._port = port

    @cached_property
    def _seen(self) -> str:
        """The fields of a client that has seen all of the node's updates."""
        with Netcat(self._port) as node:
            node.ask("write benchmark v")
            _, brace, fields = node.ask("read benchmark").partition("{")
        return seen_fields(json.loads(brace + fields).get("after", {}) if brace else {})

    def line(self, line: str, number: int | str = 1, lowest: int | str = 1) -> str:
        """Return a line as a client sends it. `lowest` is the lowest `number` of its updates without a reply."""
        if line.startswith(UPDATES):
            return f"{line} {{{self._seen},{update_fields(self.name, number, lowest)}}}"
        return f"{line} {{{self._seen}}}" if line.startswith("read ") else line


def seen_fields(after: Mapping[str, int]) -> str:
    """Return the JSON fields that a client adds to each request, given the timestamp of what it has seen."""
    return f'"deadline":9.0,"after":{json.dumps(after, separators=(",", ":"))}'


def update_fields(session: str, number: int | str, lowest: int | str) -> str:
    """Return the further JSON fields of a client's update."""
    return f'"id":"{session}:{number}","retry":false,"lowest":{lowest}'


def lineload() -> Path:
    """Return the load generator, compiled if necessary."""
    return compiled("lineload")


def compiled(name: str, *options: str) -> Path:
    """Return the program or library that is built from the C file of that name."""
    source, program = Path(__file__).with_name(f"{name}.c"), BUILD / name
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            raise NoCompiler(f"no C compiler (cc) is here: rows that need {source.name} are left out")
        BUILD.mkdir(exist_ok=True)
        subprocess.run([compiler, "-O2", "-w", "-o", str(program), str(source), *options], check=True)
    return program


def closed_loop(port: int, connections: int, in_flight: int, seconds: float, line: str) -> Load:
    """Keep so many requests in flight on each connection; `%d` in the line is a running number up to 999."""
    session = Session(port)
    session.name += "-%c"
    line = session.line(line, "%n", "%l")
    words = [str(lineload()), "127.0.0.1", str(port), str(connections), str(in_flight), str(seconds), line]
    done = subprocess.run(words, check=False, capture_output=True, text=True, timeout=seconds + 30)
    found = _PRINTED.match(done.stdout)
    if done.returncode or found is None:
        raise LoadFailed(f"{line!r}: {(done.stderr or done.stdout).strip()}")
    if int(found[4]):
        raise LoadFailed(f"{line!r}: {found[4]} errors, the last: {found[5]}")
    return Load(float(found[1]), float(found[2]) / 1000, float(found[3]) / 1000)


def pipelined(port: int, lines: Iterable[str], window: int, expected: bytes = b"ok") -> float:
    """Return requests a second of these lines over one connection, at most `window` of them unanswered."""
    done, session = 0, Session(port)
    lines = (session.line(line, number, max(1, number - window)) for number, line in enumerate(lines, 1))
    with Netcat(port, timeout=60) as node:
        begun = time.monotonic()
        for reply in _answers(node, iter(lines), window):
            if not reply.startswith(expected):
                raise LoadFailed(reply.decode())
            done += 1
        return done / (time.monotonic() - begun)


def _answers(node: Netcat, lines: Iterator[str], window: int) -> Iterator[bytes]:
    """Keep the window full; what is sent is sent in one piece for each piece that is read."""
    rest, unanswered = b"", 0
    while True:
        more = [line.encode() for line in islice(lines, window - unanswered)]
        if more:
            node.send_raw(b"\r\n".join([*more, b""]))
            unanswered += len(more)
        if not unanswered:
            return
        data = node.socket.recv(2**18)
        if not data:
            raise LoadFailed("the server hung up")
        *whole, rest = (rest + data).split(b"\n")
        unanswered -= len(whole)
        yield from whole


def one_by_one(port: int, line: str, count: int, expected: str = "ok") -> Load:
    """The same line again and again over one connection, each after the answer to the one before."""
    taken, session = [], Session(port)
    with Netcat(port) as node:
        for number in range(1, count + 1):
            whole = session.line(line, number, number)
            begun = time.perf_counter()
            reply = node.ask(whole)
            taken.append(time.perf_counter() - begun)
            if not reply.startswith(expected):
                raise LoadFailed(reply)
    return timed(taken)


def timed(taken: Sequence[float]) -> Load:
    """Of the seconds that requests took, one after the other."""
    ordered = sorted(taken)
    return Load(len(taken) / sum(taken), 1000 * statistics.median(ordered), 1000 * ordered[len(ordered) * 99 // 100])
