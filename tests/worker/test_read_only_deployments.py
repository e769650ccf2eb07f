"""Which deployments are guarded against a task's changes, and against which."""

import sys
from contextvars import copy_context
from importlib import import_module
from threading import Event

import pytest

from dida.functions.origin import current_run
from dida.protocols.wire.bundles import RULES, RULES_FILE, STAMP
from dida.worker.runner.code import source
from dida.worker.runner.code.read_only import refuse_changes


@pytest.fixture
def hooks(monkeypatch):
    """The audit hooks that would be added. A real one cannot be removed."""
    monkeypatch.setattr(sys, "addaudithook", (added := []).append)
    return added


def test_a_task_cannot_move_a_file_into_its_deployment(hooks, tmp_path):
    refuse_changes(str(tmp_path / "code"))
    (hook,), task = hooks, copy_context()
    task.run(current_run.set, "run")
    task.run(hook, "os.rename", (tmp_path / "draft", tmp_path / "report", -1, -1))
    with pytest.raises(OSError, match="temporary copy"):
        task.run(hook, "os.rename", (tmp_path / "draft", tmp_path / "code/report", -1, -1))
    with pytest.raises(OSError, match="temporary copy"):
        task.run(hook, "shutil.rmtree", (tmp_path / "code", None))


def test_an_import_and_harmless_removals_are_not_refused(hooks, tmp_path, monkeypatch):
    refuse_changes(str(tmp_path))
    (hook,), task = hooks, copy_context()
    task.run(current_run.set, "run")
    (tmp_path / "opens_a_log.py").write_text("import os, sys\nsys.hook('open', (__file__, 'a', os.O_WRONLY))")
    monkeypatch.setattr(sys, "hook", hook, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    task.run(import_module, "opens_a_log")
    task.run(hook, "os.remove", ("absent", -1))
    task.run(hook, "os.remove", ("opens_a_log.py", 7))
    with pytest.raises(OSError, match="temporary copy"):
        task.run(hook, "os.remove", ("opens_a_log.py", -1))


@pytest.mark.parametrize(("stamp", "is_old"), [(None, True), (RULES.encode(), True), (STAMP, False)])
def test_a_deployment_from_before_format_9_is_spared(hooks, tmp_path, monkeypatch, stamp, is_old):
    monkeypatch.setattr(source, "runs_old_deployment", Event())
    monkeypatch.setattr(sys, "path", list(sys.path))
    for name in ("restore_standard_classes", "add_aliases", "OperatorFolder"):
        monkeypatch.setattr(source, name, lambda *arguments: None)
    if stamp:
        (tmp_path / RULES_FILE).write_bytes(stamp)
    source.CodeSource(str(tmp_path), deployment="v1").open()
    assert (source.runs_old_deployment.is_set(), bool(hooks)) == (is_old, not is_old)
