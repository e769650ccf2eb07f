"""`dida restart` keeps a worker that works if the new code cannot be imported, and says so."""

import pytest

from tests.support.apps import write
from tests.system.support.up import dida, running

pytestmark = pytest.mark.system
TASKS = """
import os, dida
os.environ["SET_FOR_THE_SYSTEM"]

@dida.operator
def version(text: str = "") -> int: return {}
"""
BROKEN = {"tasks.py": "import missing_library\n"}


def project(folder, reload):
    config = f'[app]\nmodules = ["tasks"]\nreload = {str(reload).lower()}\n'
    return write(folder, {"dida.toml": config, "tasks.py": TASKS.format(1)})


def test_a_worker_that_works_is_replaced_only_by_one_that_can_import_the_code(tmp_path, monkeypatch):
    monkeypatch.setenv("SET_FOR_THE_SYSTEM", "1")
    with running(project(tmp_path, reload=False)):
        monkeypatch.delenv("SET_FOR_THE_SYSTEM")  # as under systemd, the command has another environment
        status, text = dida(write(tmp_path, BROKEN), "restart", "workers")
        assert (status, "missing_library" in text, "stopping" in text) == (3, True, False), text
        assert dida(tmp_path, "run", "x", "version")[1].strip() == "1"
        status, text = dida(write(tmp_path, {"tasks.py": TASKS.format(2)}), "restart", "workers")
        assert status == 0, text
        assert dida(tmp_path, "run", "x", "version")[1].strip() == "2"


def test_a_restart_of_broken_workers_fails_unless_a_saved_fix_will_be_reloaded(tmp_path, monkeypatch):
    monkeypatch.setenv("SET_FOR_THE_SYSTEM", "1")
    with running(project(tmp_path, reload=True)):
        status, text = dida(write(tmp_path, BROKEN), "restart", "workers")
        assert (status, "warning: w1 cannot import the application" in text) == (0, True), text
        status, text = dida(write(project(tmp_path, reload=False), BROKEN), "restart", "workers")
        assert (status, "w1 cannot import the application" in text) == (3, True), text
