"""Commands and settings of Celery's releases, and a kombu whose private methods have changed."""

import os
import subprocess
import sys

import celery
import pytest
from kombu import Queue

from dida.celery import transport
from dida.celery.checks import warnings_for
from dida.celery.project import Project
from dida.celery.settings import pool_defaults
from dida.celery.worker import Worker, worker_of, workers
from dida.cli.existing_project import avoids_forking
from dida.services.node_setup import memory
from dida.testing import local_client
from tests.celery.support.settings import application


@pytest.fixture
def app():
    with application() as made:
        yield made
        made.conf.broker_url = "memory://"  # the transport binds the queues of every live application


@pytest.mark.parametrize("url", ["dida://", "dida://one:2000,two:2000"])
def test_celery_report_shows_the_settings_without_the_token(tmp_path, url):
    backend = url if celery.VERSION >= (5, 7) else "dida://"  # earlier releases cannot parse a list of servers there
    (tmp_path / "shop.py").write_text(
        f"import celery\napp = celery.Celery(broker={url!r}, backend={backend!r})\n"
        "app.conf.update(broker_transport='dida.celery:Transport', broker_transport_options={'token': 'hush'})"
    )
    command = [sys.executable, "-m", "celery", "-A", "shop", "report"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert f"broker_url: {url!r}" in done.stdout
    assert "hush" not in done.stdout


@pytest.mark.parametrize("value", ["auto", " Auto "])
def test_automatic_concurrency_is_one_process_for_each_core_of_the_quota(app, monkeypatch, value):
    monkeypatch.setattr(memory, "cores", lambda: 3)
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    app.conf.worker_concurrency = value
    assert pool_defaults(app).processes == 0
    assert worker_of(app).concurrency == 3
    assert warnings_for(app) == []


def test_spawn_is_supported_and_forking_is_not_suggested(app):
    project = object.__new__(Project)
    project.app = worker_of(app).app
    assert project.suits_forking()
    app.conf.worker_pool_start_method = "spawn"
    assert not project.suits_forking()
    assert warnings_for(app) == []
    workers[app] = Worker(app, "w1", is_forking=True)
    (warning,) = warnings_for(app)
    assert "spawn" in warning and "remove fork" in warning


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('app.conf.worker_pool_start_method = "spawn"', True),
        ("CELERY_WORKER_POOL_START_METHOD = 'spawn'", True),
        ('app.conf.update({"worker_pool_start_method": "spawn"})', True),
        ('app.conf.worker_pool_start_method = "fork"', False),
        ('# app.conf.worker_pool_start_method = "spawn"', False),
    ],
)
def test_init_notices_spawn(tmp_path, line, expected):
    (tmp_path / "shop.py").write_text(line)
    assert avoids_forking(tmp_path) is expected


def test_sending_does_not_depend_on_how_kombu_declares_a_queue(app, monkeypatch):
    def declare(self, nowait=False, channel=None):
        self.queue_declare(nowait=nowait, channel=channel)

    declare.__code__ = declare.__code__.replace(co_qualname="Queue.declare")
    monkeypatch.setattr(Queue, "declare", declare)
    monkeypatch.delattr(Queue, "_create_queue")
    actions = []
    connected = transport.connected
    monkeypatch.setattr(transport, "connected", lambda to, action: actions.append(action) or connected(to, action))
    with local_client() as client:
        app.send_task("shop.echo", (1,))
        assert len(client.runs()["runs"]) == 1
    assert not [each for each in actions if each.startswith("look at")]
