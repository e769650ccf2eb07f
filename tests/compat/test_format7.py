"""Data in format 7 opens whole, and its runs finish. `format7/write.py` wrote it."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from dida.protocols.wire.records import short_id
from dida.scheduler.archive import details
from dida.scheduler.ledger.store.rows import Job, Pack
from dida.scheduler.ledger.store.table import Table
from dida.storage.disk.archive import settled
from tests.compat.support import run_on_sample, unpack
from tools.harness.ledgers import StoredLedger

DATA = Path(__file__).with_name("format7")
FINISH = """
import dida
from app7 import app

with dida.connect() as d:
    d.resume_queue("later")
    print(app.AsyncResult("queued").get(60))
    print(*(app.AsyncResult(f"done-{number}").get(60) for number in range(3)))
    print(*(type(app.AsyncResult(f"failed-{number}").result).__name__ for number in range(3)))
    runs = d.runs(operator="shout", limit=100).runs
    print(len(runs), d.find(runs[-1].run).value(60))
"""


@pytest.mark.system
@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_a_compressed_task_finishes_and_results_and_history_are_read(source, tmp_path):
    lines = run_on_sample(DATA, source, FINISH, tmp_path).splitlines()
    assert lines == ["2000", "0 1 2", "TypeError TypeError TypeError", "15 WORD 0"]


@pytest.fixture
def sample(tmp_path):
    """The sample's ledger at the time when it was written, since its runs and keys would have expired by now."""
    unpack(DATA, "data", tmp_path)
    node, _ = settled(tmp_path / "data/s1")
    page, _ = node.state.store.page("", 1000, ledger=True)
    records = {key: text for key, [(_, text)] in page.items()}
    stored = StoredLedger(wall=max(job.ended for job in Table(records)[Job].values()))
    stored.records = records
    stored.fail_over()
    return stored


def test_the_sample_has_every_kind_of_pack_and_a_compressed_row(sample):
    table = sample.ledger.table
    assert {pack.kind for pack in table[Pack].values()} == {"Run", "Call", "Key", "Result", "SealedResult"}
    [queued] = [job for job in table[Job].values() if job.phase == "queued"]
    assert sample.records[f"Job/{queued.id}"].startswith("~")
    assert "漢字" * 100 in queued.call.arguments


def test_packed_runs_and_calls_are_found_by_each_of_their_names(sample):
    packed = sample.jobs.packed
    flow = packed.with_key("flow")
    assert packed.get(flow.id).segments
    calls = list(packed.calls_of(flow.id))
    assert sorted(call.steps[0].output for call in calls) == ["DO", "MI", "RE"]
    for name, job in [("r0", flow), (short_id(flow.id), flow), (short_id(calls[0].id), calls[0])]:
        assert [each.id for each in packed.named(name)] == [job.id]
    assert [job.steps[0].output for job in packed.with_task_id("done-2")] == ["2"]


def test_keys_start_no_second_run(sample):
    assert sample.jobs.packed.with_key("shout-0") is None, "only a pack of keys should have the oldest"
    before = set(sample.jobs.all)
    runs = [sample.submit(f"word {number}", ("shout",), id=f"shout-{number}", retry=True) for number in range(12)]
    assert [run.partition("-")[0] for run in runs] == [f"r{number}" for number in range(12)]
    assert set(sample.jobs.all) == before


def test_the_archive_has_compressed_details_that_can_be_read(tmp_path):
    unpack(DATA, "data", tmp_path)
    with closing(sqlite3.connect(tmp_path / "data/sc1/history.sqlite")) as db:
        stored = [detail for (detail,) in db.execute("SELECT detail FROM runs WHERE typeof(detail) = 'blob'")]
    assert len(stored) == 22
    assert any("WORD 11" in str(json.loads(details.expand(detail))) for detail in stored)
