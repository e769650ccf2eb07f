"""The folder of a PCS's log files, which no other PCS uses at the same time."""

from __future__ import annotations

import errno
import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import IO

from dida.base.file_modes import PRIVATE_DIRECTORY, private
from dida.base.ownership import make_directory
from dida.machine.project.files import StateFolder

KEPT_LOGS = 3
"""How many rotated log files are retained for each node. `NAME.1` is the newest."""
LOCK = StateFolder(Path()).pcs_lock.name
MAX_LOG_FOLDERS = 1000
"""The most PCSs that can log under one folder at the same time."""


class LogFolder:
    """One PCS's locked log folder: `top`, or the first free one of `top/pcs-2`, `top/pcs-3` and so on.

    Otherwise two PCSs in one folder would write into the same files, as their nodes have the same ids.
    """

    def __init__(self, top: str) -> None:
        self.path = self._top = os.path.abspath(top)
        self._lock: IO[bytes] | None = None

    def take(self) -> None:
        """Lock the first log folder that no other PCS is using. Raises OSError if it is not writable."""
        for number in range(1, MAX_LOG_FOLDERS + 1):
            path = self._top if number == 1 else os.path.join(self._top, f"pcs-{number}")
            make_directory(path, PRIVATE_DIRECTORY, parents=True)
            lock = open(os.path.join(path, LOCK), "ab", opener=private)  # noqa: SIM115 - held until `release`
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as problem:
                lock.close()
                if not isinstance(problem, BlockingIOError):
                    raise
            else:
                self.path, self._lock = path, lock
                return
        raise OSError(errno.EBUSY, f"{MAX_LOG_FOLDERS} PCSs log there")

    def restore(self) -> None:
        """Create the folder and its lock again if they were deleted, unless the parent is gone too."""
        if self._lock is None or os.path.exists(path := os.path.join(self.path, LOCK)):
            return
        with suppress(OSError):  # the node that cannot log there is reported
            make_directory(self.path, PRIVATE_DIRECTORY)
            self._lock.close()
            self._lock = open(path, "ab", opener=private)  # noqa: SIM115 - held until `release`
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def release(self) -> None:
        """Unlock the folder, so that another PCS can use it."""
        if self._lock is not None:
            self._lock.close()
            self._lock = None
