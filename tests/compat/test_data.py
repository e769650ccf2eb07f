"""Data in format 1 opens whole. `format1` was written by 12bb9f8: a checkpoint with a log, a backup, and one run."""

import shutil
from pathlib import Path

import pytest

from dida.disk import archive
from tools.harness.netcat import object_of

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def _copy(tmp_path):
    shutil.copytree(Path(__file__).with_name("format1"), tmp_path, dirs_exist_ok=True)


@pytest.mark.parametrize("directory", ["s1", "restored"])
def test_records(directory, tmp_path, start_node, port):
    """Versions and deletions survive, in the data directory and in the backup."""
    archive.restore(tmp_path / "backup", tmp_path / "restored")
    node = start_node("dida-storage", "--id", "s1", "--replica", "1", "--data", directory, port=port)
    assert object_of(node.ask("list"))["records"] == {
        "count": [["2.1", "42"], ["1.1", "41"]],
        "late": [["1.1", "logged"]],
        "text": [["1.1", "grüße\n世界"]],
    }
    assert node.ask("write gone again").startswith("ok 3.1")


def test_runs(start_node, port):
    """A scheduler still has the result."""
    node = start_node("dida-scheduler", "--id", "sc1", "--data", "sc1", port=port)
    assert node.ask("result r1-jLBUbc8pdqGnUT").startswith("ok done 42 ")
