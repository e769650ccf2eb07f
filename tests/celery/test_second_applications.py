"""`dida check` warns of a second application whose senders cannot find the transport."""

import subprocess
import sys
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.local import Proxy

from dida.celery import second_applications
from tests.support.apps import write
from tools.harness.nodes import environment

JOBS = """
from celery import Celery
import senders
app = Celery("jobs", broker="dida://")
app.conf.broker_transport = "dida.celery:Transport"
"""
SENDERS = """
from celery import Celery
sender = Celery("sender", broker="{broker}")
{more}
@sender.task
def double(number): ...
"""


@pytest.mark.parametrize(
    ("broker", "more", "is_named"),
    [
        ("dida://", "# import dida.celery", True),
        ("dida://", "import dida.celery", False),
        ("dida://", 'sender.conf.broker_transport = "dida.celery:Transport"', False),
        ("memory://", "", False),
    ],
)
def test_a_second_application_needs_the_transport_or_its_import(tmp_path, broker, more, is_named):
    senders = SENDERS.format(broker=broker, more=more)
    write(tmp_path, {"jobs.py": JOBS, "senders.py": senders, "dida.toml": '[app]\ncelery = "jobs:app"\n'})
    command = [sys.executable, "-m", "dida.cli.main", "check"]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=True)
    assert ("senders:sender has no broker_transport" in done.stdout + done.stderr) == is_named


def test_the_search_evaluates_no_lazy_object(monkeypatch):
    """One may connect to a database, or raise outside a request."""
    module, evaluate = ModuleType("shop"), Mock()
    module.current_user = Proxy(evaluate)
    monkeypatch.setattr(second_applications, "sys", SimpleNamespace(modules={"shop": module}))
    assert list(second_applications.missing_transports(None)) == []
    evaluate.assert_not_called()
