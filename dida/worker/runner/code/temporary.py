"""The folder for temporary files of this process. What a killed process has left behind is removed by the next one.

A process holds the lock of its folder as long as it lives, so a folder whose lock is free is nobody's. systemd's
cleaner of temporary files respects the same lock.
"""

from __future__ import annotations

import atexit
import fcntl
import os
from contextlib import suppress
from glob import glob
from shutil import rmtree
from tempfile import gettempdir, mkdtemp
from threading import Thread

PREFIX = "dida-locked-"
"""The name prefix of locked temporary folders.

It must differ from `dida-worker-`. Release 0.6 stores a worker's certificate in an unlocked folder with that prefix,
which would be removed as abandoned.
"""
_UNLOCKED = "dida-new-"
_own: list[str] = []
_locks: list[int] = []


def own_folder() -> str:
    """Return the folder of this process, which is removed when the process ends. Raises OSError."""
    if not _own or not os.path.isdir(_own[-1]):  # a cleaner of temporary files may have taken it
        _own.append(locked_folder())
    return _own[-1]


def locked_folder() -> str:
    """Make a private folder, which is locked while this process lives and removed when it ends. Raises OSError."""
    Thread(target=_remove_what_is_left, args=(gettempdir(),), daemon=True).start()
    parent, name = os.path.split(new := mkdtemp(prefix=_UNLOCKED))
    lock = os.open(new, os.O_RDONLY)  # until the process ends; not in a child that an operator forks
    _locks.append(lock)
    with suppress(OSError):  # some file systems have no locks
        fcntl.flock(lock, fcntl.LOCK_EX)
    place = os.path.join(parent, PREFIX + name.removeprefix(_UNLOCKED))
    os.rename(new, place)
    atexit.register(_remove_at_exit, place, os.getpid())
    return place


def _close_locks() -> None:
    """In a forked child, close the inherited folder locks and clear their list.

    The list is cleared so that a later fork does not close the same descriptors again. By then they may be the
    operator's own files.
    """
    while _locks:
        os.close(_locks.pop())


os.register_at_fork(after_in_child=_close_locks)


def _remove_at_exit(folder: str, owner: int) -> None:
    if os.getpid() == owner:  # a forked child inherits the exit handlers
        remove(folder)


def remove(folder: str) -> None:
    """Remove a folder recursively, trying up to ten times in case it is deeply nested. Errors are ignored."""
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
