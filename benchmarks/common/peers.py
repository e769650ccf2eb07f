"""Other systems with the same work: Redis, etcd, Celery, Dask, Ray, DBOS and Temporal, as far as they are installed.

Servers are programs on the PATH, the others packages (`pip install '.[bench]'`). One that is `Missing` is left out,
with a note. Those in Python run in a process of their own, which prints what it measured.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

from attrs import frozen

from benchmarks.common.load import LoadFailed
from benchmarks.common.nodes import listens
from tools.harness.nodes import ROOT, environment, free_port, until

TIMEOUT = 180.0
"""Seconds that a peer may take for all of it."""
PACKAGES = {
    "etcd": "apt install etcd-server",
    "initdb": "apt install postgresql",
    "redis-benchmark": "apt install redis-server",
    "redis-server": "apt install redis-server",
    "temporal": "conda install -c conda-forge temporalio-cli",
}


class Missing(Exception):
    """The peer is not installed, or does not work here."""


@frozen
class ChainLoad:
    """What a peer makes of chains of three: milliseconds one at a time, chains a second many at once."""

    p50: float
    rate: float


def find_program(name: str) -> str:
    found = shutil.which(name) or max(map(str, Path("/usr/lib/postgresql").glob(f"*/bin/{name}")), default=None)
    if found is None:
        raise Missing(f"{name} is not on the PATH ({PACKAGES[name]})")
    return found


@contextmanager
def _process(*words: str, cwd: str, user: str | None = None) -> Iterator[int]:
    """Run a program until the end, without its output, and yield its process id."""
    process = subprocess.Popen(
        words, cwd=cwd, user=user, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        yield process.pid
    finally:
        stop(process)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Ask a process to end, and kill it if it does not."""
    process.terminate()
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextmanager
def redis() -> Iterator[int]:
    """The port of a Redis that keeps everything in memory."""
    port, server = free_port(), find_program("redis-server")
    with (
        tempfile.TemporaryDirectory() as folder,
        _process(server, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no", cwd=folder),
    ):
        until("Redis listens", lambda: listens(port))
        yield port


def redis_loads(seconds: float) -> dict[str, float]:
    """GET and SET a second with 50 connections, as redis-benchmark says."""
    benchmark = find_program("redis-benchmark")
    with redis() as port:
        words = [benchmark, "-p", str(port), "-c", "50", "-n", str(int(50_000 * seconds)), "-t", "get,set", "--csv"]
        printed = subprocess.run(words, capture_output=True, text=True, check=True, timeout=TIMEOUT).stdout
    lines = [line.replace('"', "").split(",") for line in printed.splitlines()]
    return {words[0]: float(words[1]) for words in lines if words[0] in ("GET", "SET")}


# --- etcd -----------------------------------------------------------------------------------------


@frozen
class EtcdMember:
    """Where a member listens. `prefix` is the command that runs a program on its host."""

    host: str
    client_port: int
    peer_port: int
    prefix: tuple[str, ...] = ()


@contextmanager
def etcd(nodes: int = 3) -> Iterator[int]:
    """The client port of the leader of a group of etcd nodes on this machine."""
    with etcd_members(nodes) as members:
        yield next(iter(members))


@contextmanager
def etcd_members(nodes: int = 3) -> Iterator[dict[int, int]]:
    """The process id for each client port of a group of etcd nodes. The leader comes first."""
    members = [EtcdMember("127.0.0.1", free_port(), free_port()) for _ in range(nodes)]
    with etcd_group(members) as pids:
        yield {member.client_port: pid for member, pid in pids.items()}


@contextmanager
def etcd_group(members: Sequence[EtcdMember]) -> Iterator[dict[EtcdMember, int]]:
    """Run these members, and yield the process id of each. The leader comes first."""
    pids = {}
    program = find_program("etcd")
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = ",".join(f"e{n}=http://{member.host}:{member.peer_port}" for n, member in enumerate(members))
        for number, member in enumerate(members):
            options = {
                "name": f"e{number}",
                "data-dir": f"{folder}/e{number}",
                "initial-cluster": cluster,
                "listen-client-urls": f"http://{member.host}:{member.client_port}",
                "advertise-client-urls": f"http://{member.host}:{member.client_port}",
                "listen-peer-urls": f"http://{member.host}:{member.peer_port}",
                "initial-advertise-peer-urls": f"http://{member.host}:{member.peer_port}",
            }
            words = [word for name, value in options.items() for word in (f"--{name}", value)]
            pids[member] = stack.enter_context(_process(*member.prefix, program, *words, cwd=folder))
        leader = until("etcd has a leader", lambda: list(filter(_leads, pids)))[0]
        yield {leader: pids[leader], **pids}


def _leads(member: EtcdMember) -> bool:
    connection = HTTPConnection(member.host, member.client_port, timeout=5)
    with suppress(OSError, ValueError, KeyError), closing(connection):
        connection.request("POST", "/v3/maintenance/status", "{}")
        status = json.load(connection.getresponse())
        return bool(status["leader"] == status["header"]["member_id"])
    return False


# --- durable workflows ----------------------------------------------------------------------------


@contextmanager
def _postgres(folder: str, port: int) -> Iterator[str]:
    programs = Path(find_program("initdb")).resolve().parent
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root
    if user:
        shutil.chown(folder, user)
    words = [str(programs / "initdb"), "--no-sync", "-A", "trust", "-U", "bench", "-E", "UTF8", "data"]
    done = subprocess.run(words, check=False, cwd=folder, user=user, capture_output=True, text=True, timeout=TIMEOUT)
    if done.returncode:
        raise Missing(done.stderr.strip())
    place = ("-h", "127.0.0.1", "-p", str(port))
    with _process(str(programs / "postgres"), "-D", "data", "-k", folder, *place, cwd=folder, user=user):
        until("PostgreSQL is ready", lambda: not subprocess.call([programs / "pg_isready", "-q", *place]))
        yield f"postgresql://bench@127.0.0.1:{port}/bench"


@contextmanager
def _temporal(folder: str, port: int) -> Iterator[str]:
    """Run Temporal's development server on one SQLite file, which is not its production setup."""
    options = ("--headless", "--db-filename", "data", "--ip", "127.0.0.1", "--port", str(port))
    with _process(find_program("temporal"), "server", "start-dev", *options, cwd=folder):
        until("Temporal listens", lambda: listens(port))
        yield f"127.0.0.1:{port}"


@contextmanager
def workflows(name: str, python: str) -> Iterator[Callable[[str, int], float]]:
    """Run dbos or temporal with its server. Yields a function that takes one measurement of `flows/workflows.py`."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        address = stack.enter_context({"dbos": _postgres, "temporal": _temporal}[name](folder, free_port()))
        words, log = [python or sys.executable, "-m", "benchmarks.flows.workflows", name, address], Path(folder, "log")
        with log.open("w") as errors:
            process = subprocess.Popen(words, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)
        stack.enter_context(process)
        stack.callback(process.kill)

        def reply(failure: type[Exception]) -> bytes:
            assert process.stdout is not None
            if select.select([process.stdout], [], [], TIMEOUT)[0] and (line := process.stdout.readline()):
                return line
            raise failure((log.read_text().strip().splitlines() or [f"{name} does not reply"])[-1])

        def measure(what: str, count: int) -> float:
            assert process.stdin is not None
            os.write(process.stdin.fileno(), f"{what} {count}\n".encode())
            return float(reply(LoadFailed))

        reply(Missing)
        yield measure


# --- chains of three ------------------------------------------------------------------------------


def chains(name: str, at_once: int, python: str = sys.executable) -> ChainLoad:
    """Return what celery, dask or ray does, measured in a separate process."""
    with ExitStack() as stack:
        port = stack.enter_context(redis()) if name == "celery" else 0
        words = [python, "-m", "benchmarks.chains.chain_peers", name, str(at_once), str(port)]
        quiet = {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0", "RAY_USAGE_STATS_ENABLED": "0", "PYTHONWARNINGS": "ignore"}
        try:
            done = subprocess.run(
                words, check=False, cwd=ROOT, env=environment() | quiet, capture_output=True, text=True, timeout=TIMEOUT
            )
        except subprocess.TimeoutExpired:
            raise Missing(f"{name} did not end within {TIMEOUT:.0f} s") from None
    if done.returncode:
        raise Missing((done.stderr.strip().splitlines() or [f"{name} failed"])[-1])
    return ChainLoad(**json.loads(done.stdout.splitlines()[-1]))
