"""A worker with its own image, between a leader and a standby: its queues, and its exclusion of deployments."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from dida.errors import BadRequest
from tests.support.apps import write
from tools.harness.nodes import environment, free_port, until
from tools.harness.systems import DurableSystem

WORKER = """
from pathlib import Path
from twisted.internet import reactor
from dida.services.worker import Options, makeService

options = Options()
options.foreground = True
options.parseOptions()
service = makeService(options, reactor)
service.node.registration.on_fatal = Path("refusal").write_text
reactor.callWhenRunning(service.startService)
reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
reactor.run()
"""
IMAGE = {
    "dida.toml": '[app]\ndjango = "shop.settings"\ncelery = "shop.celery:app"',
    "shop/__init__.py": "",
    "shop/settings.py": "INSTALLED_APPS = ['shop']\n"
    "TASKS = {'default': {'BACKEND': 'dida.django.Backend', 'QUEUES': ['default', 'reports']}}",
    "shop/celery.py": "from celery import Celery\napp = Celery()\n"
    "app.conf.beat_schedule = {'x': {'task': 'x', 'schedule': 60, 'options': {'queue': 'nightly'}}}",
    "shop/tasks.py": "from django_tasks import task\n@task\ndef job(): ...",
}
DEPLOYED = {"shop.py": "import dida\n@dida.operator\ndef same(text: str): return text"}


@contextmanager
def worker_in(folder, scheduler):
    port = free_port()
    words = [sys.executable, "-c", WORKER, f"--id=pod{port}", f"--url=127.0.0.1:{port}", f"--scheduler={scheduler}"]
    with subprocess.Popen([*words, "--processes=1"], cwd=folder, env=environment({})) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    with DurableSystem(tmp_path_factory.mktemp("system"), "s1 w1 sc1 sc2") as made:
        until("a scheduler leads", made.leader, 60)
        yield made


@pytest.mark.release
@pytest.mark.parametrize("scheduler", ["sc1", "sc2"])
def test_the_leader_and_the_standby_refuse_the_worker_while_code_is_deployed(system, tmp_path, scheduler):
    refusal = tmp_path / "refusal"
    with system.connect() as client:
        client.deploy(write(tmp_path / "code", DEPLOYED))
        with worker_in(tmp_path, system.urls("scheduler")[scheduler]):
            text = until("it is refused", lambda: refusal.exists() and refusal.read_text(), 60)
    assert "dida deploy --clear" in text


def test_a_worker_declares_the_queues_of_its_frameworks_and_keeps_deployments_out(system, tmp_path):
    code = write(tmp_path / "code", DEPLOYED)
    with system.connect() as client:
        client.deploy(code)
        client.clear_deployment()
        with worker_in(write(tmp_path / "image", IMAGE), system.urls("scheduler")[system.leader()]):
            until("its queues exist", lambda: len(client.queues()) > 1, 60)
            assert [queue.name for queue in client.queues()] == ["celery", "default", "nightly", "reports"]
            for deploy in (lambda: client.deploy(code), client.rollback):
                with pytest.raises(BadRequest, match="stop every dida worker"):
                    deploy()
            client.clear_deployment()
        assert client.rollback().version
