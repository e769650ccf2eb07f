"""`dida schedule run` beside a dida.toml that has changed since it was applied."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from dida.client.admin.declared import Declared
from dida.machine.project.config import Project, load

LONG = "x" * 300
TABLE = '[schedules.purge]\ncron = "@yearly"\noperators = ["{}"]\ninput = {{ {} }}\n'


@dida.task
def purge(dry_run: bool, note: str = "") -> None: ...


@dida.task(sensitive=True)
def secret_purge(dry_run: bool) -> None: ...


@pytest.fixture(autouse=True)
def d(dida_client, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dida.cli.queues.system", lambda url: nullcontext(dida_client))
    for task in (purge, secret_purge):
        task.enqueue(True).value()
    return dida_client


def save(input, task="purge"):
    (config := Path("dida.toml").absolute()).write_text(TABLE.format(task, input))
    return Declared(load(config, Project), config)


def run(*words, answer=None):
    return CliRunner().invoke(main, ["schedule", "run", "purge", *words], input=answer)


@pytest.mark.parametrize(
    ("applied", "saved", "expected"),
    [
        (["dry_run = false"], ["dry_run = true"], "another input"),
        ([f'note = "{LONG}", dry_run = false'], [f'note = "{LONG}", dry_run = true'], "another input"),
        (["dry_run = false"], ["dry_run = false", "other"], "another task"),
        (["dry_run = false"], ["dry_run = false"], ""),
        (['dry_run = false, note = "a"'], ['note = "a", dry_run = false'], ""),
        ([f'note = "{LONG}", dry_run = false'], [f'note = "{LONG}", dry_run = false'], ""),
        (["dry_run = false", "secret_purge"], ["dry_run = false", "secret_purge"], ""),
    ],
)
@pytest.mark.parametrize("is_deployment", [False, True])
def test_it_warns_of_an_unapplied_input_or_task(d, applied, saved, expected, is_deployment):
    save(*applied).apply(d, is_deployment)
    save(*saved)
    result = run()
    assert result.exit_code == 0 and d.find(result.stdout.strip()).status()
    if expected:
        assert expected in result.stderr and ("dida deploy" if is_deployment else "dida restart") in result.stderr
    else:
        assert result.stderr == ""


@pytest.mark.parametrize("text", [TABLE.format("purge", "dry_run = true"), "not toml"])
def test_a_file_that_has_not_set_the_schedule_does_not_matter(d, text):
    d.set_schedule("purge", {"dry_run": False}, [purge], cron="@yearly")
    Path("dida.toml").write_text(text)
    assert (run().exit_code, run().stderr) == (0, "")


@pytest.mark.parametrize(("words", "answer", "runs"), [([], "n\n", 0), ([], "y\n", 1), (["--yes"], "", 1)])
def test_it_asks_first_in_a_terminal(d, monkeypatch, words, answer, runs):
    save("dry_run = false").apply(d)
    save("dry_run = true")
    monkeypatch.setattr("dida.cli.queues.is_terminal", lambda stream: True)
    assert (run(*words, answer=answer).exit_code == 0) == bool(runs)
    assert len(d.runs(application="purge").runs) == runs


def test_the_error_for_a_new_table_mentions_the_restart(d, monkeypatch):
    # Unlike a real system, the test client finds the tables by itself.
    monkeypatch.setattr(d, "run_schedule", Mock(side_effect=dida.errors.BadRequest("there is no schedule purge")))
    save("dry_run = true")
    result = run()
    assert result.exit_code != 0 and "dida restart" in result.stderr


def test_it_warns_if_the_file_that_has_set_the_schedule_is_invalid_now(d):
    save("dry_run = false").apply(d)
    Path("dida.toml").write_text(TABLE.format("purge", "dry_run = tru"))
    result = run()
    assert result.exit_code == 0 and "keeps its old table" in result.stderr
