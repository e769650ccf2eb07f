"""Data in format 5 opens whole, and its runs finish. `format5/write.py` wrote it."""

from pathlib import Path

import pytest

from tests.compat.test_format4 import run_on_sample

pytestmark = pytest.mark.system
DATA = Path(__file__).with_name("format5")
FINISH = """
import dida

with dida.connect() as d:
    for each in d.runs(operator="app5.charge").runs:
        d.find(each.run).outcome(60)
    print(d.find(key="flow").value(60))
    print(d.find(d.runs(operator="credit").runs[0].run).value(60))
"""


@pytest.mark.parametrize("source", ["data", "backups"])
def test_a_flow_finishes_and_tasks_and_sql_steps_keep_their_recorded_outcomes(source, tmp_path):
    assert run_on_sample(DATA, source, FINISH, tmp_path) == "opened\ncredited\n"
    assert (tmp_path / "returned").read_text() == "SUCCESS charged"
    assert (tmp_path / "raised").read_text() == "FAILURE declined"
