"""A system that starts on a copy of another one's data keeps to itself, although the data names the other's ports."""

import shutil

import pytest

from tests.support.manual import Place
from tools.harness.nodes import free_port

pytestmark = pytest.mark.system

TASKS = """
import os, dida

@dida.task
def where() -> str:
    return os.environ["SYSTEM"]
"""
SEND = """
import dida
from tasks import where

with dida.connect() as d:
    d.resume_queue("default")
    runs = [where.enqueue() for _ in range(6)]
    print(*{run.value(30) for run in (*runs, d.find(key="queued"))}, len(d.runs().runs))
    print(d.state.get("owner", str, default=""))
    d.state.set("owner", "taken")
"""
QUEUE = """
import dida
from tasks import where

with dida.connect() as d:
    d.pause_queue("default")
    where.options(key="queued").enqueue()
"""


def test_a_copy_and_its_running_original_share_neither_tasks_nor_workers(tmp_path):
    original, copy = (Place(tmp_path / name, variables={"SYSTEM": name}) for name in ("original", "copy"))
    original.folder.mkdir()
    (original.folder / "dida.toml").write_text('[app]\nmodules = ["tasks"]\n')
    (original.folder / "tasks.py").write_text(TASKS)
    (original.folder / "queue_one.py").write_text(QUEUE)
    (original.folder / "send.py").write_text(SEND)
    start = f"dida up --detach --ports {free_port()} --http {free_port()}"
    try:
        original.shell(f"{start}; python queue_one.py; dida down")
        shutil.copytree(original.folder, copy.folder)
        original.shell(start)
        copy.shell(f"dida up --detach --ports {free_port()} --http {free_port()}")
        assert copy.shell("python send.py").split() == ["copy", "7"]
        assert original.shell("python send.py").split() == ["original", "7"]
    finally:
        for place in (original, copy):
            if place.folder.exists():
                place.shell("dida down || true")
