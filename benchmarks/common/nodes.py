"""The measured systems, as processes: bare Twisted, storage nodes, and whole systems that execute chains."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from attrs import define, field

from benchmarks.common.load import Load, LoadFailed, timed
from tools.harness.clusters import StorageCluster
from tools.harness.netcat import Netcat, ask, object_of
from tools.harness.nodes import ROOT, TWISTD, NodeProcess, environment, free_port, until

OPERATORS = Path(__file__).with_name("operators")
KEYS = 1000
"""Records that the loads read and write: key0 … key999."""
RUN_DEADLINE = 60.0
"""Time-out for a run of a chain, in seconds."""


def end_what_was_started() -> None:
    """Let SIGTERM and SIGHUP end this program as Ctrl-C does, so that it ends the processes that it has started."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, frame: sys.exit(128 + number))


@contextmanager
def bare(nodes: int = 1, wide: bool = False) -> Iterator[int]:
    """The port of the first of so many bare Twisted nodes in a row: relays, and a server at the end.

    With `wide` the first one is a relay to all others, which are servers.
    """
    processes = []
    try:
        ports: list[int] = []
        for number in range(nodes):
            after = () if wide and number < nodes - 1 else ports if wide else ports[-1:]
            words = [sys.executable, "-m", "benchmarks.common.bare", str(free_port()), *map(str, after)]
            ports.append(int(words[3]))
            processes.append(subprocess.Popen(words, env=environment(), cwd=ROOT))
            until("bare Twisted listens", lambda: listens(ports[-1]))
        yield ports[-1]
    finally:
        for process in processes:
            process.terminate()
            process.wait(10)


BARE_SERVICE = """
from twisted.application import internet, service
from twisted.internet.protocol import Factory, Protocol
application = service.Application("bare")
internet.TCPServer({port}, Factory.forProtocol(Protocol), interface="127.0.0.1").setServiceParent(application)
"""


def bare_start(nodes: int) -> float:
    """Return the seconds until so many bare twistd processes listen: one, then another, then the rest at once, as a
    puppetmaster, its PCS and their nodes start."""
    processes = []
    begun = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        try:
            for count in (1, 1, nodes - 2):
                ports = [free_port() for _ in range(count)]
                for port in ports:
                    service = Path(folder, str(port))
                    service.write_text(BARE_SERVICE.format(port=port))
                    words = [*TWISTD, "-n", "--pidfile=", "-y", str(service)]
                    processes.append(subprocess.Popen(words, env=environment(), cwd=folder, stdout=subprocess.DEVNULL))
                until("all of them listen", lambda ports=ports: all(map(listens, ports)))  # type: ignore[misc]
            return time.monotonic() - begun
        finally:
            for process in processes:
                process.terminate()
            for process in processes:
                process.wait(10)


def listens(port: int) -> bool:
    """Return True if a process accepts connections there."""
    try:
        Netcat(port, timeout=1).close()
    except OSError:
        return False
    return True


@contextmanager
def storage(count: int, *options: str, disks: bool = False) -> Iterator[StorageCluster]:
    """Storage nodes that are ready."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = StorageCluster(Path(folder), count, *options, disks=disks)
        try:
            yield cluster
        finally:
            cluster.end()


def populate(port: int, value: str = "v") -> None:
    """Write the records that the loads go to."""
    with Netcat(port) as node:
        for number in range(KEYS):
            node.send(f"write key{number} {value}")
        for _ in range(KEYS):
            if not (reply := node.line()).startswith("ok"):
                raise LoadFailed(reply)


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and all its descendants, such as log writers and checkpoints."""
    try:
        own = time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3): ticks are too coarse for an idle node
        reaped = sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]))
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # it has just ended
        return 0.0
    return own + reaped / os.sysconf("SC_CLK_TCK") + sum(cpu_seconds(int(child)) for child in children)


@define
class Chains:
    """A scheduler that executes chains, and how to put load on it."""

    port: int
    nodes: dict[str, NodeProcess]
    start_scheduler: Callable[..., NodeProcess]
    """Starts a standby with that id, and with any further options."""
    _inputs: Iterator[int] = field(factory=count)

    def _run(self, operators: Iterable[str]) -> str:
        """Return the line that starts a run, and is answered with its outcome."""
        return f'run key{next(self._inputs) % KEYS} {" ".join(operators)} {{"wait": {RUN_DEADLINE}}}'

    def pid(self, worker: str) -> int:
        """Return the process of a worker."""
        known = object_of(ask(self.port, "workers"))["workers"]
        url = next(each["url"] for each in known if each["id"] == worker)
        return int(object_of(ask(int(url.rpartition(":")[2]), "status"))["pid"])

    def one_by_one(self, runs: int, *operators: str) -> Load:
        """Start each run when the client has received the outcome of the one before."""
        taken: list[float] = []
        with Netcat(self.port, timeout=RUN_DEADLINE) as node:
            for _ in range(runs):
                line = self._run(operators)
                with _clock(taken):
                    _check(node.ask(line))
        return timed(taken)

    def at_once(self, runs: int, *chains: Sequence[str], window: int = 1000) -> float:
        """Runs a second with up to `window` of them going on; one chain after the other of those given."""
        with Netcat(self.port, timeout=RUN_DEADLINE) as node:
            begun = _now()
            for _ in self._ended(node, runs, chains, window):
                pass
            return runs / (_now() - begun)

    def _ended(self, node: Netcat, runs: int, chains: Sequence[Sequence[str]], window: int) -> Iterator[bytes]:
        """The outcomes of the runs, as they come."""
        begun = ended = 0
        rest = b""
        out: list[str] = []
        while ended < runs:
            while begun < runs and begun - ended < window:
                out.append(f"#run {self._run(chains[begun % len(chains)])}")
                begun += 1
            if out:
                node.send_raw("\r\n".join([*out, ""]).encode())
                out = []
            data = node.socket.recv(2**18)
            if not data:
                raise LoadFailed("the scheduler hung up")
            *lines, rest = (rest + data).split(b"\r\n")
            for line in lines:
                _check(line.decode().removeprefix("#run "))
                ended += 1
                yield line


def _check(reply: str) -> None:
    if not reply.startswith("ok done"):
        raise LoadFailed(reply)


@contextmanager
def _clock(taken: list[float]) -> Iterator[None]:
    begun = _now()
    yield
    taken.append(_now() - begun)


def _now() -> float:
    return time.perf_counter()


@contextmanager
def chains(
    replicas: int,
    *options: str,
    workers: int = 2,
    worker_options: Sequence[str] = (),
    storage_options: Sequence[str] = (),
    disks: bool = False,
    code: Sequence[str] = ("--operators", str(OPERATORS)),
) -> Iterator[Chains]:
    """A scheduler (with `options`) that is ready, with workers and storage nodes; the records are there."""
    with storage(replicas, *storage_options, disks=disks) as cluster, tempfile.TemporaryDirectory() as folder:
        nodes = {f"s{number}": node for number, node in cluster.nodes.items()}
        try:

            def start(command: str, id: str, *more: str) -> NodeProcess:
                port = free_port()
                place = ("--id", id, "--url", f"http://127.0.0.1:{port}")
                node = NodeProcess(command, *place, *more, folder=Path(folder), port=port)
                nodes[id] = node
                return node

            named: list[str] = []
            for number in range(1, workers + 1):
                worker = start("dida-worker", f"w{number}", *code, *worker_options)
                named += ["--worker", f"w{number}=http://127.0.0.1:{worker.port}"]

            def start_scheduler(id: str, *more: str) -> NodeProcess:
                return start("dida-scheduler", id, *named, *cluster.members, *options, *more).wait_ready()

            scheduler = start_scheduler("sc1")
            for node in nodes.values():
                node.wait_ready()
            populate(cluster.ports[1])
            cluster.wait_equal(*cluster.ports)
            until("all workers can be reached", _reachable(scheduler, workers))
            assert scheduler.port is not None
            yield Chains(scheduler.port, nodes, start_scheduler)
        finally:
            for node in list(nodes.values())[replicas:]:
                node.end()


def _reachable(scheduler: NodeProcess, workers: int) -> Callable[[], bool]:
    def reachable() -> bool:
        found = object_of(scheduler.ask("workers"))["workers"]
        return [worker["reachable"] for worker in found] == [True] * workers

    return reachable
