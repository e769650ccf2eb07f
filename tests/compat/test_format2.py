"""Data in format 2 opens whole, and its runs finish. `format2/write.py` wrote it with release 0.2.0."""

import json
import shutil
from pathlib import Path

import pytest

from dida.errors import BadRequest
from dida.storage.disk import archive
from tests.compat.format2.operators import app
from tools.harness.nodes import until
from tools.harness.systems import DurableSystem

pytestmark = pytest.mark.system
DATA = Path(__file__).with_name("format2")
RUNS = json.loads((DATA / "runs.json").read_text())


@pytest.fixture(scope="module", params=["directory", pytest.param("backup", marks=pytest.mark.release)])
def system(request, tmp_path_factory):
    folder = shutil.copytree(DATA, tmp_path_factory.mktemp("format2") / "copy")
    if request.param == "backup":
        shutil.rmtree(folder / "s1")
        archive.restore(folder / "backup", folder / "s1")
    code = folder / "operators/app.py"
    code.write_text(code.read_text().replace("(path: str)", "(path: str, size: int = 64)"))
    with DurableSystem(folder, "s1 w1 sc1") as made:
        # Until it takes over, it forwards requests to the stored leader's port, which another test may be using.
        until("the scheduler leads", lambda: made.nodes["sc1"].status().get("leading"), 60)
        yield made


@pytest.fixture
def d(system):
    with system.connect() as client:
        until("the worker is there", client.operators)
        yield client


def test_records_and_settings(d):
    assert d.state.get("stored", app.Order).discount == 30
    assert [(each.name, each.paused) for each in d.schedules()] == [("yearly", True)]


def test_queued_runs_finish_and_keep_their_keys(d):
    later = d.options(queue="later")
    assert later.options(key="one").submit(app.thumbnail, "a.png").id == RUNS["one"]
    assert later.options(key="alias").submit(app.price, app.Order(Discount=30)).id == RUNS["alias"]
    d.resume_queue("later")
    outputs = [d.find(RUNS[name]).value(30) for name in ("one", "several", "by position", "alias")]
    assert outputs == ["a.png", "named", "spread", 30]


@pytest.mark.parametrize(
    ("name", "result", "notes"),
    [("values", "0 -5", ["0 -5"]), ("order", "yes", ["yes"]), ("contexts", ["a", "b"], ["a", "b", "b", "b"])],
)
def test_a_flow_keeps_the_old_rules_until_it_restarts(d, name, result, notes):
    run = d.options(wait_parked=False).find(RUNS[name])
    run.signal("go")
    assert (run.value(30), sorted(d.state.get(name, object))) == (result, notes)


def test_a_compensation_is_still_owed(d):
    d.find(RUNS["saga"]).signal("go")
    assert d.find(RUNS["saga"]).outcome(30).reason.endswith("NonRetryable: no")
    assert d.state.get("saga", object) == ["undone"]


def test_failed_runs_can_be_retried(d, system):
    (system.folder / "open").touch()
    d.find(RUNS["plain"]).retry(fresh=True).value(30)
    with pytest.raises(BadRequest, match="sale called note after its failure"):
        d.find(RUNS["sale"]).retry()
    d.find(RUNS["sale"]).retry(fresh=True).value(30)
    assert d.state.get("sale", object) == ["billed", "paid back", "billed"]
