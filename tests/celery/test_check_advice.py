"""What `dida check` advises a Celery project about forking and `defaults`."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main

JOBS = """from celery import Celery
app = Celery("jobs", broker="dida://", broker_transport="dida.celery:Transport")
"""
THREAD = 'import threading\nthreading.Thread(target=threading.Event().wait, name="batcher", daemon=True).start()\n'
SOLO = 'app.conf.worker_pool = "solo"\n'


@pytest.mark.system
@pytest.mark.parametrize(
    ("more", "setting", "expected"),
    [
        (THREAD, "fork = true", "batcher from threading"),
        (THREAD, 'include = ["../locale"]', "dida deploy would fail"),
        (SOLO, 'defaults = "0.5"', "dida.toml: ok"),
    ],
)
def test_check_only_warns_and_recommends_no_harmful_fork(tmp_path, monkeypatch, more, setting, expected):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    (tmp_path / "jobs.py").write_text(JOBS + more)
    (tmp_path / "dida.toml").write_text(f'[app]\ncelery = "jobs:app"\n{setting}')
    result = CliRunner().invoke(main, ["check"])
    assert result.exit_code == 0, result.output
    assert expected in result.output and "set fork = true" not in result.output


@pytest.mark.system
@pytest.mark.parametrize(
    ("accepted", "user", "is_mentioned"),
    [("pickle", 0, True), ("application/x-python-serialize", 0, True), ("json", 0, False), ("pickle", 1000, False)],
)
def test_check_mentions_pickle_as_root(tmp_path, monkeypatch, accepted, user, is_mentioned):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    monkeypatch.delenv("C_FORCE_ROOT", raising=False)
    more = f"import os\nos.getuid = os.geteuid = lambda: {user}\napp.conf.accept_content = ['json', '{accepted}']\n"
    (tmp_path / "jobs.py").write_text(JOBS + more)
    (tmp_path / "dida.toml").write_text('[app]\ncelery = "jobs:app"')
    result = CliRunner().invoke(main, ["check"])
    assert result.exit_code == 0, result.output
    assert ("pickle as root" in result.output) == is_mentioned
