"""Temporary files of workers: none stay for long."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

PROGRAM = """
import threading
from pathlib import Path
from dida.worker.code.temporary import own_folder
folder = Path(own_folder())
(folder / "file").touch()
for thread in threading.enumerate():
    if thread is not threading.current_thread():
        thread.join()
print(folder, flush=True)
input()
"""


def start(place: Path) -> tuple[subprocess.Popen[str], Path]:
    """A process that has a folder, and has looked for those of others."""
    environment = {**os.environ, "TMPDIR": str(place)}
    process = subprocess.Popen(
        [sys.executable, "-c", PROGRAM], env=environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    return process, Path(process.stdout.readline().strip())


def test_folders_of_killed_processes(tmp_path: Path) -> None:
    """The next process removes them, but none of a living one; its own it removes when it ends."""
    living, used = start(tmp_path)
    killed, left = start(tmp_path)
    killed.kill()
    killed.communicate()
    assert (left / "file").exists()
    last, _ = start(tmp_path)
    assert not left.exists()
    assert (used / "file").exists()
    for process in (living, last):
        process.communicate("\n", timeout=20)
    assert not list(tmp_path.iterdir())
