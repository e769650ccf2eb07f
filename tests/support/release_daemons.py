"""Three daemons of this code or of a release, with small limits, and a small disk for them."""

import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack

import pytest

from tests.support.apps import write
from tools.harness.nodes import ROOT, NodeProcess, environment, free_port, until
from tools.scenarios.bank import check_out

RELEASES = {"0.8.0": "3f2452b8", "0.9.0": "4cc3a09e", "0.10.0": "b201ddc5"}
SMALLER_LIMITS = """
from importlib.machinery import SourceFileLoader

CHANGES = {
    "dida.scheduler.ledger.ended.retention": ("MAX_BYTES = 2**27", "MAX_BYTES = 2**21"),
    "dida.scheduler.ledger.store.effects": ("LOOSE_ROWS = 1000", "LOOSE_ROWS = 10"),
}

def get_code(loader, name, original=SourceFileLoader.get_code):
    if name not in CHANGES:
        return original(loader, name)
    source, (old, new) = loader.get_source(name), CHANGES[name]
    assert old in source
    return compile(source.replace(old, new), loader.path, "exec")

SourceFileLoader.get_code = get_code
"""
TASKS = """
import asyncio, os, threading, time
import dida

everybody = threading.Barrier(20, timeout=10)

@dida.task
def text(size: int, random: int) -> str:
    return os.urandom(random // 2).hex().ljust(size)

@dida.task(retries=0, timeout=180)
def after(others: int, size: int) -> str:
    while len(os.listdir("ended")) < others:
        time.sleep(0.05)
    open(f"ended/{os.urandom(8).hex()}", "x").close()
    return os.urandom(size // 2).hex()

@dida.task(retries=0)
def fail(ballast: str) -> None:
    raise ValueError

@dida.task(retries=0)
async def meet(number: int) -> None:
    await asyncio.to_thread(everybody.wait)
"""
PRELUDE = """
import json, os, sys, time
import dida
from dida.errors import DidaError

os.environ["DIDA_URL"] = sys.argv[1]
d = dida.connect()

def succeeds(run):
    try:
        d.find(run.id).value()
    except (DidaError, dida.RunFailed):
        return False
    return True

def finish(count, task, *arguments):
    runs = []
    while len(runs) < count:
        runs += [task.enqueue(*arguments) for _ in range(10)]
        for run in runs[-10:]:
            succeeds(run)
    return runs

from operators.jobs import *
"""


@pytest.fixture(scope="module", params=["now", *(pytest.param(name, marks=pytest.mark.release) for name in RELEASES)])
def code(request, tmp_path_factory):
    """The name of a release, and its source tree."""
    if request.param == "now":
        return "now", ROOT
    tree = check_out(RELEASES[request.param], tmp_path_factory.mktemp("code"))
    subprocess.run([sys.executable, "-m", "compileall", "-q", tree / "dida"], check=True)
    return request.param, tree


class Daemons:
    def __init__(self, folder, code, cleanup):
        self.release, tree = code
        self._folder, self._cleanup = folder, cleanup
        self._variables = {"PYTHONPATH": os.pathsep.join([str(tree), str(folder / "site")])}
        self._scheduler = ""
        self._ports = defaultdict(free_port)
        self.nodes = {}
        write(folder, {"site/sitecustomize.py": SMALLER_LIMITS, "operators/jobs.py": TASKS})
        (folder / "ended").mkdir()

    def node(self, role, id, options):
        port = self._ports[id]
        words = f"--id {id} --url localhost:{port} {options}".split()
        node = NodeProcess(f"dida-{role}", *words, folder=self._folder, port=port, more=self._variables)
        self._cleanup.callback(node.kill)
        self.nodes[id] = node
        return node.wait_ready()

    def upgrade(self):
        """Stop the nodes. Those that start next, and their clients, have this code."""
        for node in reversed(self.nodes.values()):
            node.signal(signal.SIGTERM)
            node.wait_end()
        self._variables["PYTHONPATH"] = os.pathsep.join([str(ROOT), str(self._folder / "site")])

    def start(self, storage="", scheduler="", worker=""):
        first = self.node("storage", "s1", f"--replica 1 {storage}")
        leader = self.node("scheduler", "sc1", f"--storage 1=s1@localhost:{first.port} {scheduler}")
        self._scheduler = f"localhost:{leader.port}"
        self.node("worker", "w1", f"--scheduler {self._scheduler} --operators operators {worker}")
        until("the worker has registered", lambda: "w1" in leader.status()["alive"])

    def run(self, program):
        """Return the value that a client's program leaves in `result`."""
        command = [sys.executable, "-c", f"{PRELUDE}\n{program}\nprint(json.dumps(result))", self._scheduler]
        variables = environment(self._variables)
        done = subprocess.run(command, cwd=self._folder, env=variables, capture_output=True, text=True, timeout=240)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)


@pytest.fixture
def daemons(tmp_path, code):
    with ExitStack() as cleanup:
        yield Daemons(tmp_path, code, cleanup)


@pytest.fixture
def small_disk(request, tmp_path):
    size = getattr(request, "param", "24m")
    (disk := tmp_path / "disk").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", disk], capture_output=True).returncode:
        pytest.skip("mounting a small disk needs root")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)
