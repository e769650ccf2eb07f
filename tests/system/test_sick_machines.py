"""A worker that fails every task, and a disk that hangs, neither fail the work nor hide."""

import json
import os
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from tests.support.apps import write
from tests.system.support.restarts_under_load import SERVERS, servers  # noqa: F401
from tools.harness.machines import Machine
from tools.harness.nodes import until

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(600)]

TASKS = """
    import socket, time
    import dida

    @dida.task(retries=3, backoff=1)
    def book(number: int) -> None:
        if socket.gethostname() == "host2":
            raise ConnectionError("the database does not answer")
        time.sleep(1)

    @dida.task
    def once(number: int) -> None:
        book(number)

    def put(ctx: dida.Context) -> None:
        ctx.blobs.put(b"x")

    @dida.task
    def in_thread(ctx: dida.Context) -> None: put(ctx)

    @dida.task
    def slowly(ctx: dida.Context) -> None:
        time.sleep(1)
        put(ctx)

    @dida.task(isolation="pool")
    def in_pool(ctx: dida.Context) -> None: put(ctx)

    @dida.task(isolation="process")
    def in_process(ctx: dida.Context) -> None: put(ctx)
"""


def python(machine, code):
    with machine.popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        output = process.communicate(timeout=300)[0]
    assert process.returncode == 0
    return output.strip()


def start(servers, settings=""):  # noqa: F811
    """Start a cluster with one worker on each server, and return the first server."""
    tables = f"[cluster]\nservers = {list(SERVERS)}\n[app]\nmodules = ['tasks']\n[worker]\nthreads = 4"
    config = f"worker-nodes = 1\n{settings}\n{tables}"
    first = servers[0]
    for server in servers:
        write(server.folder, {"dida.toml": config, "tasks.py": TASKS})
    first("up --detach")
    for server in servers[1:]:
        server.join(first, "server")
    first.becomes("healthy", seconds=120)
    return first


def test_a_broken_worker_fails_no_run_with_retries_and_is_named_for_the_others(servers):  # noqa: F811
    first = start(servers)
    count = "from tasks import *; runs = [{}.enqueue(n) for n in range(180)]\n"
    count += "print(sum(run.outcome(200).state != 'done' for run in runs))"
    assert python(first, count.format("book")) == "0"
    assert int(python(first, count.format("once"))) > 5
    (cause,) = json.loads(first("failures -o json"))["failures"]
    assert f"failed on {cause['mostly_on']['worker']}: check that worker" in first("failures")


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path / "machine")
    config = "blobs = 'store'\ndata = 'data'\nstorage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ['tasks']"
    write(made.folder, {"dida.toml": config, "tasks.py": TASKS})
    made("up --detach")
    yield made
    made.power_off()


@contextmanager
def hung(path):
    """Put a FIFO in a file's place, at which every reader hangs until the block ends."""
    content = path.read_bytes()
    path.rename(kept := path.with_name("kept"))
    os.mkfifo(path)
    yield
    descriptor = os.open(path, os.O_RDWR)
    kept.rename(path)
    os.write(descriptor, content[:100])
    os.close(descriptor)


@pytest.mark.parametrize("task", ["in_thread", "in_pool", "in_process"])
def test_a_hung_blob_directory_is_named_and_its_task_succeeds_after_the_repair(machine, task):
    with hung(machine.folder / "store" / "dida-blobs"):
        run = python(machine, f"from tasks import *; print({task}.enqueue().id)")
        machine.becomes("degraded", "store has not answered", "reported by w1", seconds=60)
    until("the run has succeeded", lambda: json.loads(machine(f"show {run} -o json"))["state"] == "done", 30)
    machine.becomes("healthy")


def test_a_gateway_and_a_scheduler_name_what_hangs_for_them(machine):
    (gateway,) = (node for node in machine.nodes().values() if node["role"] == "http")
    address = gateway["url"].removeprefix("http://").rstrip("/")
    (history,) = (machine.folder / "data").rglob("history.sqlite")
    uploading, listing = HTTPConnection(address, timeout=60), HTTPConnection(address, timeout=60)
    with hung(machine.folder / "store" / "dida-blobs"), hung(history), closing(uploading), closing(listing):
        uploading.request("POST", "/v1/blobs", b"x", {"Content-Type": "application/octet-stream"})
        listing.request("GET", "/v1/runs")
        parts = f"the history {history} has not answered", "reported by sc1", f"reported by {gateway['id']}"
        machine.becomes("degraded", *parts, seconds=60)


def test_a_directory_that_hangs_on_one_server_is_named_with_that_server(servers, tmp_path):  # noqa: F811
    first = start(servers, f"blobs = '{tmp_path / 'store'}'")
    python(first, "from tasks import *; in_thread.enqueue().result(60)")
    os.mkfifo(fifo := tmp_path / "fifo")
    marker = tmp_path / "store" / "dida-blobs"
    content = marker.read_bytes()
    # The nodes of each server have a mount namespace of their own.
    there = ["nsenter", "--mount", "--target", str(servers[1].processes()[0])]
    subprocess.run([*there, "mount", "--bind", fifo, marker], check=True)

    run = python(first, "from tasks import *; print([slowly.enqueue().id for _ in range(3)][-1])")
    verdict = first.becomes("degraded", "store has not answered", seconds=60)
    (worker,) = (id for id, node in first.nodes().items() if node["role"] == "worker" and "host2" in node["url"])
    assert f"reported by {worker}" in verdict

    subprocess.run([*there, "umount", "--lazy", marker], check=True)
    descriptor = os.open(fifo, os.O_RDWR)
    os.write(descriptor, content)
    os.close(descriptor)
    first.becomes("healthy")
    until("the run has succeeded", lambda: json.loads(first(f"show {run} -o json"))["state"] == "done", 30)
