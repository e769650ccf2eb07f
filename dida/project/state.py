"""The `.dida` directory, where `dida up` records the system it runs."""

from __future__ import annotations

from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, flock
from pathlib import Path
from typing import IO

from dida.errors import UserError
from dida.project.files import StateFolder
from dida.project.locate import FOLDER, STATE, project_root, read_state

__all__ = [
    "FOLDER",
    "LAST_DATA",
    "STATE",
    "STOP_ERRORS",
    "claim",
    "no_system_error",
    "read_state",
    "refuse_second_system",
    "running_pid",
    "stopped_cleanly",
]

LAST_DATA = "last-data"
"""File with the path of the most recently used data directory."""
STOP_ERRORS = "stop-errors"
"""File with a line for each node that failed during the last shutdown."""
RUNNING = "a system is already running here: stop it with dida down"


def running_pid(folder: Path) -> int | None:
    """Return the pid of the `dida up` that holds the directory: None if none does, 0 if it has only just started."""
    try:
        with (folder / "lock").open() as lock:
            flock(lock, LOCK_SH | LOCK_NB)
    except FileNotFoundError:
        return None
    except BlockingIOError:
        return int((folder / "lock").read_text() or 0)
    return None


def no_system_error() -> UserError:
    """Return the error for a command that needs the system of the working directory, which has none."""
    root = project_root(Path.cwd().parent)
    if root is not None and running_pid(root / FOLDER) is not None:
        return UserError(f"no system is running in this directory, but one is in {root}: run the command there")
    return UserError("no system is running in this directory: start one with dida up")


def refuse_second_system(folder: Path) -> None:
    """Raise UserError if a `dida up` holds the directory."""
    if running_pid(folder) is not None:
        raise UserError(RUNNING)


def stopped_cleanly(folder: Path) -> bool:
    """Return False if the last system here was killed, or failed while stopping. `claim` erases the evidence."""
    files = StateFolder(folder)
    return not files.system.exists() and not files.stop_errors.exists()


def claim(folder: Path) -> IO[str]:
    """Lock the directory for one system, until the returned file is closed."""
    folder.mkdir(exist_ok=True)
    lock = (folder / "lock").open("a")
    try:
        flock(lock, LOCK_EX | LOCK_NB)
    except BlockingIOError:
        raise UserError(RUNNING) from None
    lock.truncate(0)
    files = StateFolder(folder)
    for stale in (files.system, files.stop_errors, files.workers):
        stale.unlink(missing_ok=True)
    return lock
