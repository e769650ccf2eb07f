"""Data in format 4 opens whole, and its runs finish. `format4/write.py` wrote it with release 0.4.0."""

from pathlib import Path

import pytest

from tests.compat.support import run_on_sample

pytestmark = pytest.mark.system
DATA = Path(__file__).with_name("format4")
FINISH = """
import dida
from app4 import app

with dida.connect() as d:
    d.resume_queue("later")
    print(d.find(key="flow").value(60), app.AsyncResult("chord").get(60), app.AsyncResult("retried").get(60))
    print(len(d.runs(tags={"task_id": "half"}).runs))
"""


@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_a_deployed_flow_a_chord_and_a_retry_finish(source, tmp_path):
    assert run_on_sample(DATA, source, FINISH, tmp_path) == "[1, 2, 13, 3] 7 again\n1\n"
