"""The advice for an application that its own launcher configures, or whose settings are not the user's."""

import sys
from types import ModuleType

import pytest
from click.testing import CliRunner

from dida.celery.checks import warnings_for
from dida.celery.project import Project
from dida.celery.worker import worker_of
from dida.cli.main import main
from tests.celery.support.settings import application

APP = 'from celery import Celery\napp = Celery("launched", set_as_current=False)\n'
TASK = "@app.task(shared=False)\ndef greet(): ...\n"
FACTORY = 'def create_site():\n    app.conf.update(broker_url="dida://", broker_transport="dida.celery:Transport")\n'
OTHERS = "def configure(settings):\n    app.conf.update(settings)\ndef unrelated(): ...\n"
BROKER = 'app.conf.broker_url = "memory://"\n'


@pytest.mark.parametrize(
    ("code", "has_setup", "named"),
    [
        (FACTORY + OTHERS + TASK, False, ["launched:create_site"]),
        (FACTORY + FACTORY.replace("create_site", "create_other"), False, ["MODULE:FUNCTION"]),
        (OTHERS, False, ["MODULE:FUNCTION"]),
        (FACTORY + BROKER, False, ["launched:create_site"]),
        (FACTORY + BROKER + TASK, False, []),
        (FACTORY + "create_site()", False, []),
        (FACTORY, True, []),
    ],
)
def test_setup_is_named_if_the_application_looks_unconfigured(monkeypatch, code, has_setup, named):
    monkeypatch.delenv("CELERY_BROKER_URL", raising=False)
    monkeypatch.setattr("celery._state._on_app_finalizers", set())  # the shared tasks of other tests
    monkeypatch.setitem(sys.modules, "launched", module := ModuleType("launched"))
    exec(APP + code, vars(module))
    project = Project("launched:app", ("w1", ""))
    project.has_setup = has_setup
    found = [text.split('"')[1] for text in project.warnings() if "setup = " in text]
    module.app.conf.broker_url = "memory://"  # the transport binds the queues of every live application
    assert found == named


@pytest.mark.system
def test_check_names_setup_until_it_is_set(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "jobs.py").write_text(APP + FACTORY + "def nothing(): ...")
    (tmp_path / "dida.toml").write_text(config := '[app]\ncelery = "jobs:app"\n')
    assert 'setup = "jobs:create_site"' in CliRunner().invoke(main, ["check"]).output
    (tmp_path / "dida.toml").write_text(config + 'setup = "jobs:nothing"')
    output = CliRunner().invoke(main, ["check"]).output
    assert "broker_url" in output and "setup" not in output


def test_harmless_settings_are_named_by_a_check_but_not_at_a_start():
    settings = {"worker_prefetch_multiplier": 1, "broker_transport_options": {"visibility_timeout": 5}}
    with application(**settings, broker_use_ssl=True) as app:
        checked = warnings_for(app)
        worker_of(app).has_started = True
        (started,) = warnings_for(app)
        app.conf.broker_url = "memory://"
    assert "broker_use_ssl" in started
    assert len(checked) == 3 and not any("remove" in text for text in checked)
