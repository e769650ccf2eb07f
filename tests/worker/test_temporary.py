"""Temporary files of workers: none stay for long."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from dida.supervisor.foreground import running

pytestmark = pytest.mark.system

PROGRAM = """
import threading
from pathlib import Path
from dida.worker.runner.code.temporary import own_folder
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


FORKS = """
import os, sys
from dida.worker.runner.code.temporary import own_folder
from dida.worker.runner.pipes import Pipes

def pipes():
    Pipes().keep_from_children()

def status_of_child(work):
    if not (child := os.fork()):
        sys.exit(work())
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

def daemon():
    os.closerange(3, 50)
    files = [os.open("lines", os.O_WRONLY | os.O_APPEND | os.O_CREAT) for _ in range(20)]
    return status_of_child(lambda: any(os.write(each, b"x") != 1 for each in files))

os.dup2(1, 3)
os.dup2(0, 4)
held = HOLDER()
status = status_of_child(daemon)
print(status, os.path.getsize("lines"), not isinstance(held, str) or os.path.isdir(held), flush=True)
os._exit(0)
"""


@pytest.mark.parametrize("holder", ["own_folder", "pipes"])
def test_a_grandchild_keeps_the_files_that_its_parent_opened(tmp_path, holder):
    """Neither of them removes the worker's folder when it exits."""
    command = [sys.executable, "-c", FORKS.replace("HOLDER", holder)]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as it:
        assert it.stdout.read() == b"0 20 True\n"


def test_the_folder_of_a_dida_worker_is_locked_and_has_no_name_that_earlier_releases_remove(tmp_path, monkeypatch):
    """systemd's cleaner also skips a locked folder."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with running._temporary_directory() as folder:
        assert not Path(folder).name.startswith("dida-worker-")
        other = os.open(folder, os.O_RDONLY)
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(other)
    assert not list(tmp_path.iterdir())


def test_the_unlocked_folder_of_an_older_dida_worker_stays(tmp_path):
    older = tmp_path / "dida-worker-abcdefgh"
    older.mkdir()
    process, _ = start(tmp_path)
    process.communicate("\n", timeout=20)
    assert older.exists()
