"""A worker that shuts down sends Celery's signals when Celery's own worker would."""

import os
import signal

import pytest
from celery import Celery

from dida.client.sending import shared
from tests.support.apps import System, write
from tools.harness.nodes import until

JOBS = """
import os, threading, time, celery

app = celery.Celery(broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_concurrency=1, {settings})
stopping = threading.Event()
imported_by = os.getpid()

def note(event):
    with open("events", "a") as file:
        file.write(event + "\\n")

@celery.signals.worker_shutting_down.connect
def on_shutting_down(**_):
    note("worker_shutting_down")
    stopping.set()
    open("stopping", "w").close()

@celery.signals.worker_process_shutdown.connect
def on_process_shutdown(**_):
    time.sleep(0.3)
    note("worker_process_shutdown")

@celery.signals.worker_shutdown.connect
def on_shutdown(**_):
    note("worker_shutdown")

@app.task(name="wait")
def wait():
    note("began")
    while not (os.path.exists("stopping") if app.conf.worker_pool == "prefork" else stopping.is_set()):
        time.sleep(0.02)
    note("ended")

@app.task(name="is_forked")
def is_forked():
    return imported_by != os.getpid()
"""


@pytest.fixture
def system(tmp_path):
    with System(tmp_path) as started:
        yield started
        shared.close_all()


def start(system, fork, settings):
    files = {"dida.toml": f'[app]\ncelery = "jobs"\nfork = {fork}', "jobs.py": JOBS.format(settings=settings)}
    write(system.folder, files)
    url = f"dida://{system.url}"
    app = Celery(broker=url, backend=url, set_as_current=False, fixups=[])
    app.conf.broker_transport = "dida.celery:Transport"
    return system.worker("--drain", 30), app


def events(system):
    file = system.folder / "events"
    return file.read_text().split() if file.exists() else []


@pytest.mark.parametrize(
    ("fork", "pool"),
    [("true", "prefork"), ("false", "prefork"), ("true", "threads"), ("false", "threads"), ("false", "solo")],
)
def test_a_task_that_waits_for_worker_shutting_down_ends(system, fork, pool):
    worker, app = start(system, fork, f"worker_pool={pool!r}")
    result = app.send_task("wait")
    until("it has begun", lambda: events(system))
    os.kill(worker.pid, signal.SIGTERM)
    try:
        until("the worker has shut down", lambda: "worker_shutdown" in events(system))
    finally:
        os.kill(worker.pid, signal.SIGKILL)
    assert result.state == "SUCCESS"
    if pool == "prefork":
        assert events(system)[1:] == ["worker_shutting_down", "ended", "worker_process_shutdown", "worker_shutdown"]


def test_the_start_method_spawn_outranks_fork(system):
    _, app = start(system, "true", "worker_pool_start_method='spawn'")
    assert app.send_task("is_forked").get(30) is False


CRASHING = """
import dida

@celery.signals.worker_ready.connect
def on_ready(**_):
    note(str(os.getpid()))

@dida.operator
def crash_once() -> int:
    if not os.path.exists("crashed"):
        open("crashed", "w").close()
        os._exit(1)
    time.sleep(0.3)
    return os.getpid()
"""


def test_a_runner_for_a_single_step_does_not_pose_as_the_worker(system):
    """Its `worker_shutdown` would remove the readiness file of a worker that goes on."""
    config = '[app]\ncelery = "jobs"\nmodules = ["jobs"]'
    write(system.folder, {"dida.toml": config, "jobs.py": JOBS.format(settings="") + CRASHING})
    system.worker()
    until("the main process is ready", lambda: events(system))
    with system.connect() as client:
        pid = client.submit("crash_once").value()
    assert pid > 0 and str(pid) not in events(system)
