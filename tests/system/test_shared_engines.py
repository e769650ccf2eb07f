"""Real clusters: what happens to one step leaves the cluster's other work alone."""

from contextlib import ExitStack

import pytest

import dida
from tests.support.engines import CONNECTED, cluster_of
from tests.system.support.engine_needs import state
from tools.harness.nodes import environment, until
from tools.harness.secured import SECURED
from tools.harness.systems import DurableSystem

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(SECURED, reason="workers with TLS refuse a cluster without")]

OPERATORS = """
import logging, os, time
from pathlib import Path
import dida

@dida.operator(engine="ENGINE", timeout=120)
def hold(gate: str) -> str:
    Path(gate + ".held").touch()
    while not os.path.exists(gate):
        time.sleep(0.05)
    return "released"

@dida.operator(engine="ENGINE", timeout=60)
def pid() -> int:
    print("printed")
    logging.getLogger(__name__).info("logged")
    return os.getpid()

@dida.operator(engine="ENGINE", timeout=10)
def endless() -> None:
    sum(range(10**15))
"""
LOSE_ONE_TASK = """
import os, sys, traceback
if "default_worker" in " ".join(sys.orig_argv):
    def audit(event, details):
        if event == "socket.connect" and os.path.exists("FOLDER/lose"):
            callers = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe())]
            if any(name.startswith("dida.") for name in callers):
                os.remove("FOLDER/lose")
                os._exit(1)
    sys.addaudithook(audit)
"""
OTHER_RAY = """
import sys
if "dida-worker" in sys.orig_argv:
    import ray
    ray.__version__ = "2.0.0"
"""


@pytest.fixture
def start(tmp_path):
    """Start a cluster and a system that uses it. `site` runs first in the processes of both."""
    with ExitStack() as stack:

        def started(name, site="", **options):
            for folder, file, text in (("site", "sitecustomize.py", site), ("operators", "mine.py", OPERATORS)):
                (tmp_path / folder).mkdir()
                (tmp_path / folder / file).write_text(text.replace("ENGINE", name).replace("FOLDER", str(tmp_path)))
            if site:
                options["more"] = {"PYTHONPATH": f"{tmp_path / 'site'}:{environment()['PYTHONPATH']}"}
            cluster = cluster_of(name, tmp_path, **options)
            stack.callback(cluster.end)
            variables = {"DIDA_ENGINES": f"{name}={cluster.address}", **cluster.variables}
            system = stack.enter_context(DurableSystem(tmp_path, "s1 w1 sc1", variables))
            return cluster, stack.enter_context(system.connect())

        yield started


@pytest.mark.long
def test_a_lost_ray_task_leaves_running_steps_alone(start, tmp_path):
    _, d = start("ray", LOSE_ONE_TASK)
    until("it is reached", lambda: state(d) == "connected", CONNECTED)
    running = d.submit("hold", str(tmp_path / "gate"))
    until("it runs", (tmp_path / "gate.held").exists, 60)
    (tmp_path / "lose").touch()
    assert d.submit("pid").value(60)
    assert not (tmp_path / "lose").exists()
    (tmp_path / "gate").touch()
    assert running.value(60) == "released"


@pytest.mark.long
def test_a_ray_step_that_times_out_frees_its_cores(start):
    """Even one that holds the GIL. Steps that end in time keep their process."""
    _, d = start("ray", threads=1)
    until("it is reached", lambda: state(d) == "connected", CONNECTED)
    with pytest.raises(dida.RunFailed, match="did not return within"):
        d.submit("endless").value(60)
    result = d.submit("pid").result(40)
    assert result.steps[0].printed == "printed\nlogged\n"
    assert {d.call("pid") for _ in range(50)} == {int(result.output)}


@pytest.mark.long
def test_another_version_of_ray_is_refused_at_once(start, fresh_interpreters):
    _, d = start("ray", OTHER_RAY)
    until("it is named", lambda: "2.0.0" in state(d), CONNECTED)
    with pytest.raises(dida.RunFailed, match=r"was not executed: .*Ray: 2\.0\.0.*install the same"):
        d.submit("pid").value(20)


@pytest.mark.long
def test_a_worker_finds_ray_again_after_a_restart(start):
    cluster, d = start("ray")
    until("it is reached", lambda: state(d) == "connected", CONNECTED)
    assert d.submit("pid").value(60)
    cluster.restart()
    until("it is missed", lambda: state(d) != "connected", CONNECTED)
    until("it is reached again", lambda: state(d) == "connected", CONNECTED)
    assert d.submit("pid").value(60)


@pytest.mark.long
def test_a_worker_connects_again_when_its_ray_driver_has_crashed(start, tmp_path):
    """Ray aborts that process if a task is cancelled just as it returns. Ray's client learns of it after 30 s."""
    cluster, d = start("ray")
    until("it is reached", lambda: state(d) == "connected", CONNECTED)
    assert d.submit("pid").value(60)
    cluster.kill_drivers()
    (tmp_path / "gate").touch()
    assert d.submit("hold", str(tmp_path / "gate")).value(CONNECTED) == "released"


@pytest.mark.release
def test_other_tasks_of_a_dask_worker_print_and_log_as_before(start, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    cluster, d = start("dask", workers=1)
    from distributed import Client

    def other_task(word):
        import logging
        import sys

        print(word, flush=True)  # noqa: T201
        sys.stdout.buffer.write(word.encode() + b"\xff\n")
        sys.stdout.buffer.flush()
        return logging.root.level, logging.lastResort.level

    with Client(cluster.address, set_as_default=False) as client:
        before = client.submit(other_task, "before").result(60)
        assert d.submit("pid").result(60).steps[0].printed == "printed\nlogged\n"
        assert client.submit(other_task, "after").result(60) == before
    assert b"after\nafter\xff\n" in (tmp_path / "dask-worker.output").read_bytes()
