"""Nodes that start in a directory with no room, or hardly any, for their pid file and their log."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tools.harness.nodes import free_port

SHORTAGES = pytest.mark.parametrize(("blocks", "inodes"), [(0, 9), (1, 9), (9, 0), (9, 1)])


@pytest.fixture
def directory(tmp_path, blocks, inodes):
    """A directory with so many free blocks and inodes."""
    path = tmp_path / "small"
    path.mkdir()
    options = f"nr_blocks={blocks + 1},nr_inodes={inodes + 2}"
    if subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", path], capture_output=True).returncode:
        pytest.skip("only root can mount a small disk")
    (path / "filler").write_text("x")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def start(program, directory):
    """Return the exit status and the error lines of the command, and end the node."""
    command = [Path(sys.executable).with_name(program), "dida-storage", "--id", "s1", "--replica", "1"]
    command += ["--url", f"127.0.0.1:{free_port()}", "--wait", "60"]
    errors = directory.with_name("errors")
    with errors.open("w") as file:
        process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=file, process_group=0)
    status = process.wait()

    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    with suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((directory / "s1.pid").read_text()), signal.SIGKILL)
    return status, errors.read_text().splitlines()


@SHORTAGES
def test_twist_warns_and_serves(directory):
    status, lines = start("twist", directory)
    assert status == 0
    assert not list(directory.glob("*.new"))
    if not (directory / "s1.pid").exists():
        (line,) = lines
        assert "warning: " in line and "no space left" in line


@SHORTAGES
def test_twistd_refuses_in_one_line(directory):
    status, lines = start("twistd", directory)
    assert (status, len(lines)) == (1, 1)
    assert "no space left on device: choose another with --" in lines[0]
    assert not list(directory.glob("*.new"))
