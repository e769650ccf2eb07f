"""Data in format 4 opens whole, and its runs finish. `format4/write.py` wrote it with release 0.4.0."""

import shutil
import tarfile
from pathlib import Path

import pytest

from tests.test_docs import Place
from tools.harness.nodes import free_port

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


def unpack(sample, source, tmp_path):
    """Copy a sample's project, with its data or its backups."""
    shutil.copytree(sample / "project", tmp_path, dirs_exist_ok=True)
    with tarfile.open(sample / "data.tar.gz") as packed:
        for member in packed:
            if member.name.startswith(source) or "/" not in member.name:  # the latter are the application's files
                (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / member.name).write_bytes(packed.extractfile(member).read())


def run_on_sample(sample, source, program, tmp_path):
    """Start a system on a sample's data or backups, and return the output of a program."""
    unpack(sample, source, tmp_path)
    (tmp_path / "open").touch()
    (tmp_path / "finish.py").write_text(program)
    place = Place(tmp_path)
    if source == "backups":
        assert "is verified" in place.shell("dida backup verify backups --rehearse")
        place.shell("dida recover backups")
    place.shell(f"dida up --detach --ports {free_port()} --http {free_port()}")
    try:
        return place.shell("python finish.py")
    finally:
        place.shell("dida down")


@pytest.mark.parametrize("source", ["data", pytest.param("backups", marks=pytest.mark.release)])
def test_a_deployed_flow_a_chord_and_a_retry_finish(source, tmp_path):
    assert run_on_sample(DATA, source, FINISH, tmp_path) == "[1, 2, 13, 3] 7 again\n1\n"
