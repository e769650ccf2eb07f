"""Data in format 3 opens whole, and its runs finish. `format3/write.py` wrote it with release 0.3.0."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest

import dida
from dida.storage.disk import archive
from dida.supervisor.backup import history_backup
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system
DATA = Path(__file__).with_name("format3")
RUNS = json.loads((DATA / "runs.json").read_text())


@pytest.fixture(scope="module", params=["directory", pytest.param("backup", marks=pytest.mark.essential)])
def system(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("format3")
    shutil.copytree(DATA / "operators", folder / "operators")
    with tarfile.open(DATA / "data.tar.gz") as packed:
        for member in packed:
            (folder / member.name).parent.mkdir(exist_ok=True)
            (folder / member.name).write_bytes(packed.extractfile(member).read())
    if request.param == "backup":
        shutil.rmtree(folder / "s1")
        shutil.rmtree(folder / "sc1")
        archive.restore(folder / "backup", folder / "s1")
        history_backup.restore(folder / "history-backup", folder / "sc1", "sc1")
    (folder / "open").touch()
    with DurableSystem(folder, "s1 w1 sc1", scheduler=f"--blobs={folder}/blobs --history-days=3650") as made:
        until("the scheduler leads", lambda: made.nodes["sc1"].status().get("leading"), 60)
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        until("the worker is there", client.operators)
        yield client.options(wait_parked=False)


def calls(system, prefix=""):
    """Return the outside calls that were made since the data was opened."""
    return [line for line in (system.folder / "calls").read_text().splitlines() if line.startswith(prefix)]


def items(run):
    kept = []
    for item in run.stream():
        kept = [each for each in kept if not item.supersedes(each)] + [item] * (item.kind == "item")
    return [item.value for item in kept]


def test_a_flow_goes_on_after_its_inline_steps_and_repeats_none(d, system):
    run = d.find(RUNS["mixed"])
    assert (run.published("seen"), run.ask("add", 1, int, key="once")) == (4, 2)
    run.signal("go")
    assert run.value(30) == ["first done", 1, 2, "second done", "third done", 3]
    assert items(run) == ["half", "end"]
    assert {"first", "second", "third"} & set(calls(system)) == {"third"}


def test_an_inline_step_that_was_cut_off_runs_again(d):
    assert d.find(RUNS["in an inline step"]).value(30) == [1, "resumed", 2]


@pytest.mark.parametrize(("name", "prefix"), [("in a step", "cut off"), ("failed", "failed")])
def test_the_records_of_once_answer_the_next_attempt(d, system, name, prefix):
    run = d.find(RUNS[name])
    if name == "failed":
        run.retry()
    assert run.value(30) == [f"{prefix} 1 done", f"{prefix} 2 done"]
    assert calls(system, prefix) == [f"{prefix} 2"]
    assert items(run) == [f"{prefix} 1", "between", f"{prefix} 2"]
    assert "warnings" not in run.status()


def test_blobs_are_found_from_records_histories_and_queues(d):
    with d.state.get("file", dida.Blob).open() as file:
        assert file.read() == b"kept for good"
    d.find(RUNS["large result"]).signal("go")
    assert d.find(RUNS["large result"]).value(30) == 600_000
    assert d.options(queue="later", unique="large").submit("size", "other").id == RUNS["large input"]
    d.resume_queue("later")
    assert d.find(RUNS["large input"]).value(30) == 2_000_000


def test_a_step_that_waits_for_a_record_is_woken(d):
    d.state.set("gate", True)
    assert d.find(RUNS["gate"]).value(30) == "passed"


def test_the_archive_answers_searches(d):
    assert [run.run for run in d.runs(tags={"customer": "7"}).runs] == [RUNS["archived"]]
    assert d.find(RUNS["archived"]).status()["output"] == "archived done"
