"""What `monitor` costs a node, with a reader that keeps up and with one that never reads."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from benchmarks.common.bench import Bench
from benchmarks.common.load import closed_loop, pipelined
from benchmarks.common.nodes import KEYS, populate, storage
from benchmarks.common.report import Figure, Row, Target
from benchmarks.flows.ledger import at_least, in_turns_row
from benchmarks.tasks.native import running
from dida.base.addresses import Address
from tools.harness.memory import resident
from tools.harness.netcat import Netcat

REQUESTS = 300_000


@contextmanager
def _reader(port: int) -> Iterator[None]:
    """Monitor a node's default topics as `nc` does, and discard the lines."""
    with Netcat(port) as node:
        assert node.ask("monitor") == "ok"
        node.socket.settimeout(None)
        with subprocess.Popen(["cat"], stdin=node.socket.fileno(), stdout=subprocess.DEVNULL) as cat:
            try:
                yield
            finally:
                node.send("quit")
                cat.wait(30)


def _compared(bench: Bench, what: str, port: int, measure: Callable[[], float], least: float) -> Row:
    def monitored() -> float:
        with _reader(port):
            return measure()

    return in_turns_row(bench, "monitor", what, "/s", monitored, [("unmonitored", measure, at_least(least))])


def monitor(bench: Bench) -> Iterator[Row]:
    """One reader is at the node that gets the load."""

    def rate(line: str) -> float:
        return closed_loop(port, 50, 1, bench.seconds, line).rate

    with storage(4) as cluster:
        port = cluster.ports[1]
        populate(port)
        yield _compared(bench, "monitored: updateif, group of 4", port, partial(rate, "updateif key%d v v"), 0.7)
        yield _compared(bench, "monitored: write, group of 4", port, partial(rate, "write key%d v"), 0.4)

    with running("dida") as system, Netcat(system.port) as node:
        leader = Address.parse(node.ask_object("system")["schedulers"][0]["url"])
        tasks = partial(system.measure, "rate", bench.scaled(500))
        yield _compared(bench, "monitored: empty tasks, four senders", leader.port, tasks, 0.8)

    yield _never_read()


def _never_read() -> Row:
    def write(count: int) -> None:
        pipelined(cluster.ports[1], (f"write key{n % KEYS} {'v' * 100}" for n in range(count)), 200)

    with storage(1) as cluster, Netcat(cluster.ports[1]) as reader:
        write(REQUESTS // 10)
        before = resident(cluster.nodes[1].pid)
        assert reader.ask("monitor") == "ok"
        write(REQUESTS)
        growth = (resident(cluster.nodes[1].pid) - before) / 2**20
    what = f"growth over {REQUESTS:,} writes, with a monitor that never reads"
    return Row(group="monitor", what=what, dida=Figure(growth, "MiB"), target=Target(20, False, False, "MiB"))
