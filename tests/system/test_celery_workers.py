"""Two workers that share a Celery application, beside one that lacks it. The last test ends the first two."""

import pytest
from celery import Celery

from dida.client.sending import shared
from tools.harness.nodes import NodeProcess, free_port, until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system

APP = """
import os, time, celery

app = celery.Celery(broker="dida://", backend="dida://")
app.conf.update(broker_transport="dida.celery:Transport", worker_concurrency=1)

@app.task(name="jobs.alone")
def alone(seconds):
    os.mkdir("lock")
    time.sleep(seconds)
    os.rmdir("lock")
    return os.getpid()
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("celery")
    (folder / "jobs.py").write_text(APP)
    with DurableSystem(folder, "s1 w1 w2 sc1", worker="--celery jobs --workers-per-machine 2") as made:
        port = free_port()
        options = "--id", "w3", "--url", f"127.0.0.1:{port}", "--scheduler", made.urls("scheduler")["sc1"]
        made.nodes["w3"] = NodeProcess("dida-worker", *options, folder=folder, port=port)
        until("all have registered", lambda: {"w1", "w2", "w3"} <= set(made.nodes["sc1"].status()["alive"]), 60)
        yield made
    shared.close_all()


@pytest.fixture
def app(system):
    url = f"dida://{system.urls('scheduler')['sc1']}"
    with Celery(broker=url, backend=url, set_as_current=False, fixups=[]) as made:
        made.conf.broker_transport = "dida.celery:Transport"
        yield made


def test_the_pools_together_keep_to_worker_concurrency(app):
    app.send_task("jobs.alone", (0,)).get(60)
    sent = [app.send_task("jobs.alone", (0.05,)) for _ in range(6)]
    assert len({each.get(60) for each in sent}) == 1


def test_only_workers_with_the_application_answer_ping(app):
    assert {node.partition("@")[0] for node in app.control.inspect().ping()} == {"w1", "w2"}


def test_the_status_names_tasks_that_wait_once_their_last_worker_is_gone(system, app):
    system.nodes["w1"].kill()
    until("it is missed", lambda: "w1" in system.nodes["sc1"].status()["dead"])
    app.send_task("jobs.alone", (0,)).get(60)
    app.send_task("jobs.alone", (60,))
    until("it has begun", (system.folder / "lock").exists)
    app.send_task("jobs.alone", (0,), queue="other")
    assert "problems" not in system.nodes["sc1"].status()
    system.nodes["w2"].kill()
    text = "runs in queue {} are waiting for a worker that has jobs.alone: start one, or cancel them"
    expected = [text.format("celery"), text.format("other")]
    until("it is reported", lambda: system.nodes["sc1"].status().get("problems") == expected)
    assert app.control.ping() == []
