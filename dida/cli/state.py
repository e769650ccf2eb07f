"""The `.dida` directory, where `dida up` records the system it runs."""

from __future__ import annotations

from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, flock
from pathlib import Path
from typing import IO

from msgspec import Struct, json

from dida.errors import UserError

FOLDER = ".dida"
STATE = "system.json"
LAST_DATA = "last-data"
"""File with the path of the most recently used data directory."""
STOP_ERRORS = "stop-errors"
"""File with a line for each node that failed during the last shutdown."""


class SystemState(Struct, frozen=True, omit_defaults=True):
    """The content of `system.json`. The file outlives a system that was killed."""

    urls: list[str]
    pid: int = 0
    http: str = ""
    tls: str = ""
    project: str = ""
    """The directory that the system's nodes report in `status`."""
    memory_only: bool | None = None
    """None if an earlier release wrote the file."""


def read_state(folder: Path) -> SystemState | None:
    """Return the recorded system, if any. Raises UserError if the file is damaged."""
    try:
        return json.decode((folder / STATE).read_bytes(), type=SystemState)
    except FileNotFoundError:
        return None
    except ValueError:
        raise UserError(f"{folder / STATE} is damaged: give --url, or end the system with dida down") from None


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


def claim(folder: Path) -> IO[str]:
    """Lock the directory for one system, until the returned file is closed."""
    folder.mkdir(exist_ok=True)
    lock = (folder / "lock").open("a")
    try:
        flock(lock, LOCK_EX | LOCK_NB)
    except BlockingIOError:
        raise UserError("a system is already running here: stop it with dida down") from None
    lock.truncate(0)
    for stale in (STATE, STOP_ERRORS):
        (folder / stale).unlink(missing_ok=True)
    return lock
