"""Data in format 5 opens whole, and its runs finish. `format5/write.py` wrote it."""

from contextlib import closing
from math import inf
from pathlib import Path

import pytest

from dida.scheduler.archive.history import Archive
from dida.scheduler.executions.trends import Trends
from dida.scheduler.ledger.store.rows import DeclaredSchedule, Job, Queue
from dida.scheduler.ledger.store.table import Table
from dida.storage.disk.archive import settled
from tests.compat.support import run_on_sample, unpack

DATA = Path(__file__).with_name("format5")
FINISH = """
from contextlib import suppress

import dida
from dida.errors import BadRequest

with dida.connect() as d:
    for each in d.runs(operator="app5.charge").runs:
        d.find(each.run).outcome(60)
    print(d.find(key="flow").value(60))
    print(d.find(d.runs(operator="credit").runs[0].run).value(60))
    with suppress(BadRequest):  # the worker's return may have woken it already
        d.find(key="parked").retry()
    print(d.find(key="parked").value(60))

    d.find(key="later").outcome(60)
    for each in d.runs(operator="alert").runs:
        d.find(each.run).value(60)
    print(*[each.operators for each in d.runs(cause="7ff8c5f0").runs])

    print(*[queue.name for queue in d.queues() if queue.undeclared], *[each.name for each in d.schedules()])
    d.set_queue("unknown")
    print(d.find(key="held").value(60))
"""


@pytest.mark.system
@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_runs_finish_and_keep_their_recorded_outcomes_hooks_and_causes(source, tmp_path):
    lines = run_on_sample(DATA, source, FINISH, tmp_path).splitlines()
    assert lines == ["opened", "credited", "replayed", "['divide']", "unknown yearly", "opened"]
    assert (tmp_path / "returned").read_text() == "SUCCESS charged"
    assert (tmp_path / "raised").read_text() == "FAILURE declined"
    assert (tmp_path / "alert-now").read_text() == "decline ValueError"
    assert (tmp_path / "alert-later").read_text() == "decline ValueError"


def test_the_ledger_keeps_declarations_builds_and_hooks(tmp_path):
    unpack(DATA, "data", tmp_path)
    node, _ = settled(tmp_path / "data/s1")
    records, _ = node.state.store.page("", 1000, ledger=True)
    table = Table({key: text for key, [(_, text)] in records.items()})
    mail = table[Queue]["mail"]
    assert mail.limits == mail.declared == (3, 0.0, 0, "", False, 0.0)
    assert not mail.belongs_to_project
    assert list(table[DeclaredSchedule]) == ["yearly"]
    jobs = table[Job].values()
    assert [(job.build, job.tried_builds) for job in jobs if job.build] == [("image-1", ())]
    assert [job.on_failure for job in jobs if job.on_failure] == ["alert", "alert"]


def test_the_archive_keeps_the_history_of_the_charts(tmp_path):
    unpack(DATA, "data", tmp_path)
    with closing(Archive(tmp_path / "data/sc1", inf, 0)) as archive:
        buckets = archive.load_trends()
    written = max(bucket.start for bucket in buckets)
    trends = Trends("reader")
    trends.merge(buckets, written)
    for span in ("hour", "day", "week"):
        chart = trends.report(span, written)
        assert (chart["failed"][-1], chart["queues"]["unknown"][-1]) == (2, 1)
