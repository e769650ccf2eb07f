"""Runs `dida up` and other commands in a folder."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tools.harness.nodes import environment, free_port

DIDA = [sys.executable, "-m", "dida.cli.main"]


def dida(folder: Path, *words: str) -> tuple[int, str]:
    """The exit status of a command, and what it has printed."""
    done = subprocess.run([*DIDA, *words], cwd=folder, env=environment(), capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


SMALL = "--detach", "--storage-nodes", "1", "--worker-nodes", "1"


@contextmanager
def running(folder, *words, port=None):
    """Run a small system in the folder; yields what `dida up` printed."""
    folder.mkdir(exist_ok=True)
    status, text = dida(folder, "up", *SMALL, "--ports", str(port or free_port()), *words)
    try:
        assert status == 0, text
        yield text
    finally:
        dida(folder, "down")
