"""Each kind of process reports a blob that it cannot read, and has no thread for that."""

import json
import os

import pytest

from dida.blobs.handle import reference_of
from dida.client.sync import connect
from tests.system.support.protected_gateway import System
from tools.harness.nodes import until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="it has its own certificates")
ISOLATIONS = ("thread", "pool", "process")
TASKS = """
import threading
from contextlib import suppress
import dida, dida.blobs.stalls

dida.blobs.stalls.STALL_SECONDS = 0.1
"""
TASK = """
@dida.task(isolation="{0}")
def in_{0}(file: dida.Blob) -> list[str]:
    with suppress(Exception):
        file.open().read()
    return [thread.name for thread in threading.enumerate()]
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hung")
    (folder / "dida.toml").write_text('data = "data"\nworker-nodes = 1\n[app]\nmodules = ["tasks"]\n')
    (folder / "tasks.py").write_text(TASKS + "".join(map(TASK.format, ISOLATIONS)))
    started = System(folder)
    yield started
    started.dida("down", "--wait", "0")


@pytest.mark.parametrize("isolation", ISOLATIONS)
def test_the_status_names_the_store(system, isolation):
    def is_named():
        return "has not answered" in json.dumps(json.loads(system.dida("status", "-o", "json", check=False)))

    until("nothing hangs", lambda: not is_named())
    with connect(system.gateway, tls=str(system.folder / ".dida/tls"), token=system.admin) as d:
        blob = d.blobs.put(isolation.encode())
        path = system.folder / "data/blobs" / reference_of(blob).digest
        path.unlink()
        os.mkfifo(path)
        run = d.submit(f"in_{isolation}", blob)
        until("the store is named", is_named)
        path.write_bytes(b"")
        assert "MainThread" in run.value() and "stalls" not in run.value()
