"""A broken module under an app's `tasks` is skipped, unless a task would be lost with it."""

import sys

import pytest

from dida.django.registry import _with_submodules

BROKEN = "import absent\n"
TASK = "from django.tasks import task\n"


@pytest.fixture
def discover(tmp_path, monkeypatch):
    def imported(files):
        for name, text in {"__init__.py": "", "tasks/__init__.py": "", "tasks/working.py": "", **files}.items():
            file = tmp_path / "old_shop" / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        return [each.__name__ for each in _with_submodules("old_shop.tasks")]

    yield imported
    for name in [name for name in sys.modules if name.startswith("old_shop")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    "files",
    [
        {"tasks/old.py": "from ....celeryconf import app\n@app.task\ndef f(): ..."},
        {"tasks/old.py": "print 'candidate'"},
        {"tasks/old.py": "raise SystemExit"},
        {"tasks/old.py": "from celery.decorators import task\n@task\ndef f(): ..."},
        {"tasks/old/__init__.py": BROKEN, "tasks/old/tests.py": TASK},
    ],
)
def test_a_dead_module_is_skipped(discover, files):
    assert discover(files) == ["old_shop.tasks", "old_shop.tasks.working"]


@pytest.mark.parametrize(
    "files",
    [
        {"tasks/mail.py": BROKEN + TASK},
        {"tasks/mail.py": BROKEN + "from django_tasks import task as job"},
        {"tasks/mail.py": BROKEN + "from django import db, tasks"},
        {"tasks/mail.py": "import os, dida\ndef f(:"},
        {"tasks/mail.py": "from ..compat import task\n@task\ndef f(): ..."},
        {"tasks/mail.py": BROKEN + "class Add:\n    def process_record(self): ..."},
        {"tasks/__init__.py": BROKEN, "tasks/mail.py": TASK},
        {"tasks/mail.py": "from ..jobs import *", "jobs.py": BROKEN + TASK},
        {"tasks/mail.py": "from ..jobs import *", "jobs.py": TASK + "def f(:"},
    ],
)
def test_a_module_with_tasks_must_work(discover, files):
    with pytest.raises((ImportError, SyntaxError)):
        discover(files)
