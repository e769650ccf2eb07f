"""What applications that were written for Celery's worker rely on, beyond running their tasks."""

import select
import socket
import subprocess
import sys

import pytest
from celery import Celery, signals
from click.testing import CliRunner
from kombu import Queue
from kombu.exceptions import OperationalError

from dida.base.addresses import Address
from dida.celery.checks import warnings_for
from dida.celery.project import Project
from dida.cli.main import main
from dida.client.connections.sockets import Connection
from dida.errors import Unavailable
from dida.protocols.security.client import Access
from dida.testing import local_client
from dida.testing.client import LocalClient

JOBS = """
import abc, typing, celery

app = celery.Celery(broker="dida://")
app.conf.update(broker_transport="dida.celery:Transport", task_routes={"jobs.*": {"queue": "mail"}})
"""
INTROSPECTION = """
for base in (abc.ABC, abc.ABCMeta, typing.Generic[typing.AnyStr], typing.Protocol):
    class Model(base):
        pass
    assert not {"__provides__", "__providedBy__", "__implemented__"} & set(dir(Model)), base
"""


@pytest.fixture
def app():
    with Celery("shop", broker="dida://", set_as_current=False, fixups=[]) as made:
        made.conf.broker_transport = "dida.celery:Transport"
        yield made


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dida.toml").write_text('[app]\ncelery = "jobs:app"\n')
    return tmp_path


def run_python(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.system
def test_standard_classes_have_no_attributes_of_zope_in_a_runner(project):
    (project / "jobs.py").write_text(JOBS + INTROSPECTION)
    code = """
from twisted.internet import interfaces, reactor
import os, dida.worker.runner.shared
from dida.interfaces import IStorage
from dida.worker.runner.code.source import App, CodeSource
from dida.worker.runner.storage import BlockingCalls
CodeSource(os.getcwd(), App(path=(".",), celery="jobs:app")).open()
print(interfaces.IReactorTime.providedBy(reactor), IStorage.providedBy(object.__new__(BlockingCalls)))
"""
    assert run_python(code) == "True True"


@pytest.mark.system
def test_check_imports_an_application_under_the_conditions_of_a_runner(project):
    (project / "jobs.py").write_text(f"{JOBS}{INTROSPECTION}import sys\nsys.modules['dida.worker.runner.shared']")
    note, verdict = CliRunner().invoke(main, ["check"]).output.splitlines()
    assert "set fork = true in [app]" in note
    assert verdict == "dida.toml: ok"


@pytest.mark.system
def test_the_test_client_has_the_queues_of_the_routes(project):
    (project / "jobs.py").write_text(JOBS)
    code = "import dida.testing; print(*(each.name for each in dida.testing.local_client().queues()))"
    assert run_python(code) == "celery default mail"


@pytest.mark.parametrize(
    ("name", "text", "error", "expected"),
    [
        ("broken.celery:app", "None.colour", AttributeError, "colour"),
        ("broken.celery:app", "", AttributeError, "no attribute 'app'"),
        ("broken", "import no_such_library", ModuleNotFoundError, "no_such_library"),
    ],
)
def test_a_failed_import_keeps_its_own_error(tmp_path, monkeypatch, name, text, error, expected):
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken/celery.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        with pytest.raises(error, match=expected):
            Project(name, ("", ""))
    finally:
        sys.modules.pop("broken", None)
        sys.modules.pop("broken.celery", None)


def test_declaring_a_queue_counts_its_tasks_but_sending_does_not(app, monkeypatch):
    with local_client(), app.connection() as connection:
        with monkeypatch.context() as patch:
            patch.setattr(LocalClient, "queues", lambda self: pytest.fail("sending has listed the queues"))
            app.send_task("shop.later", countdown=60)
        channel = connection.default_channel
        assert channel.queue_declare(queue="celery", durable=True, auto_delete=False) == ("celery", 1, 0)
        assert Queue("celery")(channel).queue_declare().message_count == 1
        assert channel.queue_declare("unused").message_count == 0
        assert (channel.client.llen("celery"), channel.client.llen("unused")) == (1, 0)


def test_a_direct_declaration_fails_during_an_outage(app, monkeypatch):
    def fail(self):
        raise Unavailable("no scheduler answers")

    monkeypatch.setattr(LocalClient, "queues", fail)
    with local_client(), app.connection() as connection:
        Queue("mail")(connection.default_channel).declare()
        with pytest.raises(OperationalError, match="no scheduler answers"):
            connection.default_channel.queue_declare("mail")
        with pytest.raises(OperationalError, match="no scheduler answers"):
            connection.default_channel.queue_declare("mail", passive=True)


def test_a_connection_is_reused_although_eventlet_has_removed_poll(monkeypatch):
    monkeypatch.delattr(select, "poll")
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = Connection(Address(*server.getsockname()), Access())
        with server.accept()[0]:
            assert not connection.is_closed
        with connection.incoming() as stream:
            stream.read()
        assert connection.is_closed
        connection.close()


@pytest.mark.parametrize(
    ("setting", "value", "expected"),
    [
        ("broker_use_ssl", {"password": "secret"}, "tls"),
        ("broker_password", "secret", "token"),
        ("broker_read_url", "redis://:secret@localhost", "has no effect"),
        ("broker_heartbeat", 0, "has no effect"),
        ("broker_transport_options", {"visibility_timeout": 5, "token": "secret"}, "visibility_timeout"),
        ("worker_soft_shutdown_timeout", 60, "drain"),
        ("worker_prefetch_multiplier", 1, "has no effect"),
    ],
)
def test_an_ignored_setting_is_named_without_its_value(app, setting, value, expected):
    app.conf.update({"broker_pool_limit": 3, "worker_lost_wait": 10, setting: value})
    (warning,) = warnings_for(app)
    assert setting in warning
    assert expected in warning
    assert "secret" not in warning


@pytest.mark.parametrize(("option", "value"), [("engine", "ray"), ("on", "gpu"), ("atomic", True)])
def test_an_option_of_operators_on_a_task_is_named(app, option, value):
    @app.task(name="shop.train", shared=False, **{option: value})
    def train():
        pass

    (warning,) = warnings_for(app)
    assert f"option {option} of shop.train" in warning


@pytest.mark.parametrize(("name", "sender"), [("task_unknown", None), ("celeryd_init", "celery@mail")])
def test_a_receiver_that_will_not_be_called_is_named(app, name, sender):
    def alert(**details):
        pass

    getattr(signals, name).connect(alert, sender=sender)
    try:
        (warning,) = warnings_for(app)
    finally:
        getattr(signals, name).disconnect(alert, sender=sender)
    assert f"alert of {name}" in warning


@pytest.mark.parametrize(
    ("files", "flags", "expected"),
    [
        ({"manage.py": 'os.environ.setdefault("DJANGO_SETTINGS_MODULE", "dev")'}, [], 'django = "live"'),
        ({"manage.py": 'os.environ["DJANGO_SETTINGS_MODULE"] = "dev"'}, [], 'django = "dev"'),
        ({"live.py": ""}, [], 'django = "live"'),
        ({}, ["--celery", "installed.celery:app"], 'django = "live"\ncelery = "installed.celery:app"'),
        ({"jobs.py": JOBS}, ["--celery", "installed"], 'celery = "installed"'),
        ({}, [], 'modules = ["operators"]'),
    ],
)
def test_init_follows_the_environment_and_its_flag(tmp_path, monkeypatch, files, flags, expected):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "live")
    folder = tmp_path if files else tmp_path / "new"
    for name, text in files.items():
        (folder / name).write_text(text)
    CliRunner().invoke(main, ["init", str(folder), *flags])
    assert expected in (folder / "dida.toml").read_text()


@pytest.mark.parametrize("name", ["shop/celery.py", ""])
def test_init_refuses_an_invalid_name(tmp_path, name):
    assert "MODULE:NAME" in CliRunner().invoke(main, ["init", str(tmp_path), "--celery", name]).output
    assert not list(tmp_path.iterdir())
