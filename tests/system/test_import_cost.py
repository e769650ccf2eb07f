"""A runner reads the signature of a framework's task only when it is called, since 500 of them take over a second."""

import subprocess
import sys

import pytest

from tests.support.apps import write
from tools.harness.nodes import environment

CELERY = """
from celery import Celery
app = Celery(broker="dida://")
app.conf.broker_transport = "dida.celery:Transport"

@app.task
def good(count: int): ...
"""
DJANGO = """
import dida
from django_tasks import task

@task
def good(count: int): ...

@task
@dida.task(timeout="2d")
def bad(): ...
"""
PROGRAM = """
import os, sys
from dida.protocols.wire.app import App
from dida.worker.runner.code.app import AppCode

code = AppCode(os.getcwd(), App(path=(".",), **{sys.argv[1]: sys.argv[2]}))
code.load()
print(*code.problems(), *filter(code.known, code.files))
"""


@pytest.mark.parametrize(("setting", "value", "read"), [("celery", "jobs:app", []), ("django", "settings", ["bad"])])
def test_only_tasks_with_didas_decorator_are_checked_at_the_import(tmp_path, setting, value, read):
    files = {"jobs.py": CELERY, "settings.py": 'INSTALLED_APPS = ["shop"]', "shop/tasks.py": DJANGO}
    write(tmp_path, files | {"shop/__init__.py": ""})
    command = [sys.executable, "-c", PROGRAM, setting, value]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True, check=True)
    assert [name for name in done.stdout.split() if not name.startswith("dida.")] == read
