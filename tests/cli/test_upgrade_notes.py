"""`dida check` tells a project of an earlier release which changes affect it."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dida.cli.main import main
from dida.cli.upgrade_notes import upgrade_notes
from dida.client.admin.declared import Declared
from dida.machine.project.config import Project, load
from dida.protocols.wire.deployments import Manifest

APP = '[app]\nmodules = ["tasks"]\n'
LATEST = APP + 'defaults = "0.8"\n'
DATA = 'data = "data"\n'
SCHEDULE = DATA + LATEST + '[schedules.tidy]\noperators = ["tidy"]\nevery = 60\n'


@pytest.fixture(autouse=True)
def last_started_by_an_earlier_release(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DIDA_INSECURE_NETWORK", raising=False)
    Path(".dida/logs").mkdir(parents=True)


def notes_for(config, found=Manifest()):  # noqa: B008 - it is frozen
    file = Path("dida.toml")
    file.write_text(config)
    project = load(file, Project)
    return "\n".join(upgrade_notes(project, file.parent, Declared(project), found))


@pytest.mark.parametrize(
    ("text", "affected", "unaffected"),
    [
        ("[access]", APP, LATEST),
        ("[access]", APP, APP + '[access]\nrunner = ["0"]'),
        ("[access]", "", "tls = true"),
        ("majority", DATA + "storage-nodes = 3", DATA + "storage-nodes = 3\n" + LATEST),
        ("majority", "storage-nodes = 3\n" + LATEST, 'storage-nodes = 3\n[storage]\nmembership = "available"'),
        ("--memory", LATEST, DATA + LATEST),
        ("enqueue_on_commit", LATEST + 'django = "site.settings"', LATEST),
        ("time limit", APP + 'django = "site.settings"', APP + 'django = "site.settings"\ndefaults = "0.6"'),
        ("time limit", APP + 'django = "site.settings"\ndefaults = "0.5"', APP),
        ("errbacks", APP + 'celery = "shop.app"', APP + 'celery = "shop.app"\ndefaults = "0.6"'),
        ("errbacks", APP + 'celery = "shop.app"\ndjango = "site.settings"', APP + 'django = "site.settings"'),
        ("throws", APP + 'celery = "shop.app"\ndefaults = "0.5"', APP),
        ("bootsteps", APP + 'celery = "shop.app"', LATEST + 'celery = "shop.app"'),
        ("drain", APP + 'defaults = "0.6"', APP + 'defaults = "0.7"'),
        ("drain", APP, APP + "[worker]\ndrain = 5"),
        ("catch-up", SCHEDULE + 'catch-up = "all"', SCHEDULE + 'catch-up = "all"\noverlap = "queue"'),
        ("input = 30", SCHEDULE + 'input = "30"', SCHEDULE + "input = 30"),
        ("stays a string", SCHEDULE + 'input = "true"', SCHEDULE + 'input = "30 days"'),
        ("stays a string", SCHEDULE + 'input = "1.5"', SCHEDULE + 'input = "[1]"'),
    ],
)
def test_only_an_affected_project_gets_a_note(text, affected, unaffected):
    assert text in notes_for(affected)
    assert text not in notes_for(unaffected)


def test_tasks_with_a_queue_are_named():
    found = Manifest(operators={"mail": "tasks.py", "add": "tasks.py"}, task_queues={"mail": ("post", None)})
    assert notes_for(DATA + LATEST, found).startswith("calls of mail now wait")


def test_there_are_no_notes_for_a_new_project_or_after_a_start():
    Path(".dida/logs").rmdir()
    assert not notes_for(APP)
    assert notes_for(APP + 'defaults = "0.7"')

    Path(".dida/ports.json").touch()
    assert not notes_for(APP + 'defaults = "0.7"')


@pytest.mark.system
def test_check_prints_the_notes_and_succeeds():
    Path("dida.toml").write_text(DATA)
    Path("operators").mkdir()
    Path("operators/.gitignore").write_text("rates.csv")
    Path("operators/rates.csv").touch()
    result = CliRunner().invoke(main, ["check"])
    assert result.exit_code == 0, result.output
    assert "note: dida.toml: other local accounts" in result.output
    assert "rates.csv" in result.output and "upgrade notes" in result.output
