"""A failed run that a test never looks at is reported, without failing that test."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

import dida
from dida.testing import local_client

JOBS = """
from celery import Celery

app = Celery("jobs", broker="dida://", backend="dida://")
app.conf.broker_transport = "dida.celery:Transport"

@app.task
def divide():
    return 1 / 0
"""
TESTS = """
from jobs import divide

def test_careless(dida_client):
    divide.delay()

def test_careful(dida_client):
    assert divide.delay().failed()
"""


@pytest.fixture
def dida_client():
    """The real fixture would report these failures."""
    with local_client() as client:
        yield client


@dida.task
def crash() -> None:
    raise ValueError("no partner")


@dida.flow
async def forgiving(flow) -> None:
    with suppress(Exception):
        await flow.call(crash)


@pytest.mark.parametrize("durable", [True, False])
def test_a_failure_is_described(dida_client, durable):
    run = dida_client.options(durable=durable).submit(crash)
    [text] = dida_client.system.unseen_failures()
    assert run.id in text
    assert "crash" in text
    assert "ValueError: no partner" in text


@pytest.mark.parametrize(
    "look", [lambda d, run: run.outcome(), lambda d, run: run.status(), lambda d, run: list(d.runs())]
)
def test_a_failure_that_the_test_has_seen_is_left_out(dida_client, look):
    look(dida_client, crash.enqueue())
    assert dida_client.system.unseen_failures() == []


def test_a_look_before_the_failure_does_not_count(dida_client):
    crash.options(delay=60).enqueue().status()
    list(dida_client.runs())
    dida_client.advance(61)
    assert len(dida_client.system.unseen_failures()) == 1


def test_cancelled_runs_and_failures_that_a_workflow_handles_are_left_out(dida_client):
    crash.options(delay=60).enqueue().cancel()
    forgiving.enqueue()
    assert dida_client.system.unseen_failures() == []


@pytest.mark.system
@pytest.mark.parametrize("options", [[], ["-pxdist", "-n1"]])
def test_pytest_shows_the_failure_and_passes_even_if_warnings_are_errors(tmp_path, options):
    (tmp_path / "dida.toml").write_text('[app]\ncelery = "jobs:app"\n')
    (tmp_path / "jobs.py").write_text(JOBS)
    (tmp_path / "test_jobs.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", "-pdida.pytest_plugin", *options]
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert "test_jobs.py::test_careless" in done.stdout
    assert "ZeroDivisionError" in done.stdout
    assert "test_careful" not in done.stdout
