"""Chains whose steps a cluster executes, Dask or Ray, while its processes are killed."""

from __future__ import annotations

import importlib
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dida.worker.engines.engine import EngineAway
from dida.worker.runner.engine.remote import execute, look
from tests.support.engines import CONNECTED, Cluster, DaskCluster, cluster_of
from tests.system.support.chains import System
from tools.harness.netcat import object_of
from tools.harness.nodes import ROOT, free_port, until
from tools.harness.secured import SECURED

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

RUNS = {"dask": 1000, "ray": 600}
KEYS = 50
KILL_EVERY = 2.0
KILLS = {"dask": 15, "ray": 4}
"""A process of Ray takes seconds to start."""

COUNT = '''
import time

class CountOnCluster:
    """Counts at key `input` by compare-and-swap."""

    engine = "ENGINE"
    retries = 30
    backoff = 0.1
    timeout = 20

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        while True:
            count = self.storage.read(input).value
            if self.storage.update_if_value_is(input, count, str(int(count) + 1)) is not None:
                time.sleep(0.02)  # so that some are killed when they have counted
                return count
'''


@pytest.fixture(params=["dask", pytest.param("ray", marks=pytest.mark.long)])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster that all workers of the test know."""
    made = cluster_of(request.param, tmp_path)
    for variable, value in {"DIDA_ENGINES": f"{made.name}={made.address}", **made.variables}.items():
        monkeypatch.setenv(variable, value)
    yield made
    made.end()


@pytest.fixture
def system(tmp_path: Path, cluster: Cluster) -> Iterator[System]:
    made = System(tmp_path, 2, "--max-versions", "1000")
    (made.operators / "on_cluster.py").write_text(COUNT.replace("ENGINE", cluster.name))
    yield made
    made.end()


@pytest.mark.release
@pytest.mark.skipif(SECURED, reason="workers with TLS refuse a cluster without")
def test_processes_of_the_engine_are_killed(system: System, cluster: Cluster) -> None:
    """A worker of the cluster is killed every 2 s, or sooner, and Dask's scheduler once: each run ends, and has counted
    once."""
    system.populate(KEYS)
    there = {cluster.name: "connected"}
    until(
        "the cluster is there",
        lambda: [w.status()["engines"] for w in system.workers.values()] == [there] * 2,
        CONNECTED,
    )
    with system.scheduler.connect() as scheduler:
        count = RUNS[cluster.name]
        runs = [system.start(scheduler, f"k{number % KEYS}", "CountOnCluster") for number in range(count)]
        began, kills = time.monotonic(), 0
        while left := object_of(scheduler.ask("status"))["going_on"]:
            late = time.monotonic() >= began + KILL_EVERY * (kills + 1)
            fast = left <= count * (3 - kills) // 4  # then after each quarter
            if (late or fast) and kills < KILLS[cluster.name]:
                kills += 1
                if kills == 2 and isinstance(cluster, DaskCluster):
                    cluster.replace_scheduler()
                else:
                    cluster.replace_worker(kills % 2)
            time.sleep(0.05)  # between two looks
    sys.stdout.write(f"{count} runs in {time.monotonic() - began:.0f} s, {kills} processes of {cluster.name} killed\n")
    outcomes = [system.result(run) for run in runs]
    failed = [text for state, _, text in outcomes if state != "done"]
    assert not failed, (len(failed), failed[:3])
    assert kills >= 3
    assert [system.value(f"k{key}") for key in range(KEYS)] == [count // KEYS] * KEYS


def test_a_dask_that_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each attempt to reach it leaves nothing behind."""
    module = pytest.importorskip("dida.worker.engines.dask")
    pytest.importorskip("distributed", reason="no dask here: make engine")
    monkeypatch.setattr(module, "CONNECT_TIMEOUT_SECONDS", 0.2)
    dask = module.Dask(f"tcp://127.0.0.1:{free_port()}", execute, look)
    threads = set()
    for _ in range(4):
        with pytest.raises(EngineAway):
            dask.connect("")
        threads.add(threading.active_count())
    assert len(threads) == 1


@pytest.mark.release
def test_a_dask_worker_that_hangs(tmp_path: Path) -> None:
    """The others are enough: the connection is made although it never answers."""
    cluster = cluster_of("dask", tmp_path)
    assert isinstance(cluster, DaskCluster)
    try:
        kind = importlib.import_module("dida.worker.engines.dask").Dask
        from distributed import Client

        with Client(cluster.address, set_as_default=False) as client:
            client.wait_for_workers(2, timeout=30)
        cluster.workers[0].send_signal(signal.SIGSTOP)
        dask = kind(cluster.address, execute, lambda text: "")
        dask.connect("")
        dask.close()
    finally:
        cluster.end()


SPREAD = """
import shapes

def square(side):
    return shapes.Square(side)

class Spread:
    engine = "dask"

    def configure_storage(self, storage):
        pass

    def process_record(self, meta, input, previous_output):
        from distributed import worker_client

        with worker_client() as cluster:
            cluster.wait_for_workers(2)
            tasks = [cluster.submit(square, 3, workers=[each], pure=False) for each in cluster.nthreads()]
            return f"{previous_output[:3]}/{sum(each.side for each in cluster.gather(tasks))}"
"""


@pytest.mark.skipif(SECURED, reason="workers with TLS refuse a cluster without")
def test_machines_that_share_no_temporary_directory(tmp_path, monkeypatch, request):
    """Subtasks carry the operator's functions, classes and helper modules to the other processes."""
    pytest.importorskip("distributed", reason="no dask here: make engine")
    (private := tmp_path / "private").mkdir()
    script = 'mount -t tmpfs none "$0" && TMPDIR="$0" exec "$@"'
    before = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(private)]
    if not shutil.which("unshare") or subprocess.run([*before, "true"]).returncode:
        pytest.skip("needs mount namespaces")
    cluster = DaskCluster(tmp_path, before=before)
    request.addfinalizer(cluster.end)
    monkeypatch.setenv("DIDA_ENGINES", f"dask={cluster.address}")
    system = System(tmp_path, 1)
    request.addfinalizer(system.end)
    shutil.copy(ROOT / "examples" / "pi" / "operators" / "pi.py", system.operators)
    (system.operators / "spread.py").write_text(SPREAD)
    (system.operators / "shapes.py").write_text("class Square:\n    def __init__(self, side): self.side = side\n")
    (worker,) = system.workers.values()
    until("the cluster is there", lambda: worker.status()["engines"] == {"dask": "connected"}, CONNECTED)
    with system.scheduler.connect() as scheduler:
        run = system.start(scheduler, "100000", "EstimatePiOperator", "Spread")
    state, _, text = system.result(run)
    assert state == "done" and "3.1/6" in text, text
