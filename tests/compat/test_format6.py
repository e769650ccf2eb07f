"""Data in format 6 opens whole, and its runs finish. `format6/write.py` wrote it."""

from pathlib import Path

import pytest

from dida.scheduler.ledger.store.rows import Queue, Schedule
from dida.scheduler.ledger.store.table import Table
from dida.storage.disk.archive import settled
from tests.compat.support import run_on_sample, unpack

DATA = Path(__file__).with_name("format6")
FINISH = """
import dida
from app6 import app

with dida.connect() as d:
    d.resume_queue("tenants")
    for number in range(5):
        d.find(key=f"serve-{number}").value(60)
    print(d.state.get("served", str))
    print(app.AsyncResult("queued").get(60), "hush" in str(d.runs(queue="tenants")))
    d.find(key="flow").signal("go", "on")
    print(d.find(key="flow").value(60))
    print(len(d.runs(phase="failed").runs), len(d.runs(phase="failed", expected=False).runs))
    print(*sorted(each.name for each in d.schedules()))
"""


@pytest.mark.system
@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_keys_take_turns_and_runs_keep_their_marks(source, tmp_path):
    lines = run_on_sample(DATA, source, FINISH, tmp_path).splitlines()
    assert lines == ["ababa", "HUSH False", "ON", "2 1", "app6:leap yearly"]


def test_the_ledger_keeps_key_limits_and_who_declared_a_schedule(tmp_path):
    unpack(DATA, "data", tmp_path)
    node, _ = settled(tmp_path / "data/s1")
    records, _ = node.state.store.page("", 1000, ledger=True)
    table = Table({key: text for key, [(_, text)] in records.items()})
    assert table[Queue]["tenants"].limits == (1, 0.0, 0, "", True, 100.0)
    assert table[Schedule]["yearly"].declared_by
