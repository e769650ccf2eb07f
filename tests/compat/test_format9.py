"""Data in format 9 opens whole, and its runs finish. `format9/write.py` wrote it."""

from pathlib import Path

import pytest

from dida.errors import Forbidden
from dida.protocols.wire.durable import ChangeQueue, ChangeRunnerSchedule
from dida.protocols.wire.live import FORMAT_9
from dida.protocols.wire.runs import CallInfo
from dida.scheduler.ledger.store.formats import stored_format
from dida.scheduler.ledger.store.rows import Amendment, Job, Marker, RedoMark, Schedule, Segment
from dida.scheduler.ledger.store.table import Table
from dida.storage.disk.archive import settled
from tests.compat.support import run_on_sample, unpack
from tools.harness.ledgers import StoredLedger

DATA = Path(__file__).with_name("format9")
DAY = 86_400
FINISH = """
import time
import dida

def waiting_child(run):
    while True:
        for call in run.children().children:
            if call["phase"] == "waiting" and "run" in call and d.find(call["run"]).published("cents") == 20:
                return d.find(call["run"])
        time.sleep(0.05)

with dida.connect() as d:
    for answer in ("late", "later"):
        d.find(key="approval").signal("answer", answer)
    d.options(unique="open", debounce="1d", batch=3).submit("push", ["f"])
    d.state.set("price", 30)  # no order may ask again
    d.resume_queue("later")
    d.resume_queue("api")

    for name in ("redone", "redoing"):
        waiting_child(d.find(key=name)).signal("go")
        print(d.find(key=name).value(60), *d.state.get(name, list[str]), sep=", ")
    for key in ("approval", "d", "behind"):
        print(d.find(key=key).value(60))
    print(d.find(key="race").outcome(60).reason.rpartition(" raised ")[2])
    print(d.run_schedule("digest").value(60))
"""


@pytest.mark.system
@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_redone_workflows_batches_and_the_runs_behind_a_hold_finish(source, tmp_path):
    lines = run_on_sample(DATA, source, FINISH, tmp_path).splitlines()
    assert [line for line in lines if "linger was interrupted" not in line] == [
        *["20, bill 10, reserve 10, bill 20, release 10, reserve 20"] * 2,
        "expired, then late",
        "d e f",
        "synced",
        "ValueError: given up",
        "news",
    ]


@pytest.fixture
def sample(tmp_path):
    """The sample's ledger at the time when it was written, since its hold and its debounce would be over by now."""
    unpack(DATA, "data", tmp_path)
    node, _ = settled(tmp_path / "data/s1")
    page, _ = node.state.store.page("", 1000, ledger=True)
    records = {key: text for key, [(_, text)] in page.items()}
    stored = StoredLedger(wall=max(job.start for job in Table(records)[Job].values()))
    stored.records = records
    stored.fail_over()
    return stored


def run_with_key(sample, key):
    [job] = [job for job in sample.jobs.all.values() if job.client_id == key]
    return job


def test_the_sample_has_an_open_redo_a_held_child_and_a_thread_that_may_finish(sample):
    table = Table(sample.records)
    jobs, segments = table[Job].values(), table[Segment].values()
    entries = [entry for segment in segments for entry in segment.entries]
    assert stored_format(table) == FORMAT_9
    assert {job.rules for job in jobs} == {FORMAT_9}
    assert {RedoMark, Amendment} <= set(map(type, entries))
    assert any(isinstance(entry, Marker) and entry.cause == "amended" for entry in entries)
    assert any(segment.acted_on for segment in segments) and any(segment.patches_from for segment in segments)
    assert [job.operators for job in jobs if job.is_held] == [("ship",)]
    assert [job.operators for job in jobs if job.finish_by] == [("linger",)]


def test_the_queue_is_held_until_its_holder_is_due(sample):
    holder, behind = (run_with_key(sample, key).id for key in ("holder", "behind"))
    assert {holder, behind}.isdisjoint(sample.advance() + sample.advance(DAY - 60))
    assert holder in sample.advance(120)
    sample.finish(holder)
    assert behind in sample.advance()


def test_only_the_full_batch_starts_before_its_debounce_is_over(sample):
    full, unfilled = (run_with_key(sample, key).id for key in "ad")
    sample.answer(ChangeQueue("resume", "later"))
    started = sample.advance(1)
    assert full in started and unfilled not in started
    assert unfilled in sample.advance(DAY)


def test_the_open_batch_takes_only_new_items(sample):
    call = run_with_key(sample, "d").call
    for event in "def":
        options = {"id": event, "retry": True, "unique": "open", "debounce": DAY, "batch": 3}
        sample.submit(f'["{event}"]', ("push",), call=CallInfo(form=call.form, shape=call.shape), **options)
    batches = [job.input for job in sample.jobs.all.values() if job.operators == ("push",)]
    assert sorted(batches) == ['["a","b","c"]', '["d","e","f"]']


def test_a_runner_still_manages_only_its_own_schedules(sample):
    sample.answer(ChangeRunnerSchedule("resume", "own-paused"))
    sample.answer(ChangeRunnerSchedule("delete", "own"))
    with pytest.raises(Forbidden, match="belongs to an admin"):
        sample.answer(ChangeRunnerSchedule("pause", "digest"))
    assert {each.id for each in sample.ledger.table[Schedule].values() if each.next} == {"digest", "own-paused"}


def test_a_schedule_runs_with_its_queue_key(sample):
    sample.advance(sample.ledger.table[Schedule]["digest"].next - sample.wall)
    scheduled = {job.input: job.queue_key for job in sample.jobs.all.values() if job.schedule}
    assert scheduled == {'["news"]': "acme", '["own"]': ""}
