"""The folder for temporary files of this process. What a killed process has left behind is removed by the next one.

A process holds the lock of its folder as long as it lives, so a folder whose lock is free is nobody's.
"""

from __future__ import annotations

import atexit
import fcntl
import os
from contextlib import suppress
from functools import partial
from glob import glob
from shutil import rmtree
from tempfile import gettempdir, mkdtemp
from threading import Thread

PREFIX = "dida-worker-"
_own: list[str] = []


def own_folder() -> str:
    """Return the folder of this process, which is removed when the process ends. Raises OSError."""
    if not _own or not os.path.isdir(_own[-1]):  # a cleaner of temporary files may have taken it
        Thread(target=_remove_what_is_left, args=(gettempdir(),), daemon=True).start()
        new = mkdtemp(prefix="dida-new-")
        lock = os.open(new, os.O_RDONLY)  # until the process ends; not in a child that an operator forks
        os.register_at_fork(after_in_child=partial(os.close, lock))
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        place = new.replace("dida-new-", PREFIX)
        os.rename(new, place)
        atexit.register(remove, place)
        _own.append(place)
    return _own[-1]


def remove(folder: str) -> None:
    """Remove a folder, whatever an operator has made in it."""
    for _ in range(10):  # each time some hundred levels are gone
        with suppress(RecursionError, OSError):
            rmtree(folder)
            return


def _remove_what_is_left(place: str) -> None:
    for folder in glob(os.path.join(place, f"{PREFIX}*")):
        with suppress(OSError):  # it belongs to a living process, or to another user
            lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                remove(folder)
            finally:
                os.close(lock)
