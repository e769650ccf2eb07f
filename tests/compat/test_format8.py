"""Data in format 8 opens whole, and its runs finish. `format8/write.py` wrote it."""

from pathlib import Path

import pytest

from dida.protocols.wire.live import NEW_RULES
from dida.scheduler.ledger.store.formats import stored_format
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.ledger.store.table import Table
from dida.storage.disk.archive import settled
from tests.compat.support import run_on_sample, unpack

DATA = Path(__file__).with_name("format8")
FINISH = """
import dida

with dida.connect() as d:
    d.resume_queue("later")
    d.find(key="flow").signal("go", "re")
    print(d.find(key="flow").value(60))
    print(d.find(key="sell").outcome(60).reason)
"""


@pytest.mark.system
@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_a_workflow_finishes_and_a_marked_run_keeps_the_new_rules(source, tmp_path):
    sung, refusal = run_on_sample(DATA, source, FINISH, tmp_path).splitlines()
    assert sung == "DO RE"
    assert "atomic" in refusal and "key" in refusal


def test_the_ledger_has_its_format_and_every_run_has_the_mark(tmp_path):
    unpack(DATA, "data", tmp_path)
    node, _ = settled(tmp_path / "data/s1")
    records, _ = node.state.store.page("", 1000, ledger=True)
    table = Table({key: text for key, [(_, text)] in records.items()})
    assert stored_format(table) == 8
    assert {job.rules for job in table[Job].values()} == {NEW_RULES}
