"""The portable way to make an open file or directory survive a power loss."""

from __future__ import annotations

import errno
import os

from dida.base.platforms import WINDOWS

if not WINDOWS:
    import fcntl

_CANNOT_SYNC = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL, errno.ENOTSUP)
"""The errno values for a directory that cannot be synced, such as an unreadable or read-only one.

They do not indicate a failing disk.
"""


def sync_file(descriptor: int, data_only: bool = False) -> None:
    """Flush to the storage device; with `data_only`, timestamps may be skipped. Raises OSError.

    On macOS `fsync` leaves the data in the drive's cache, so F_FULLFSYNC is used where the file system supports it.
    """
    if not WINDOWS and hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as problem:
            if problem.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
                raise
    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def sync_folder(path: str | os.PathLike[str]) -> None:
    """Make the names in a directory survive a power loss. Windows cannot open a directory, so it is skipped there."""
    if WINDOWS:
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def sync_parents(path: str | os.PathLike[str]) -> None:
    """Make the path to a directory survive a power loss, whoever created its parts. Raises OSError.

    Syncing a directory does not sync its own name, so this syncs each directory above it on the same file system.
    """
    path = os.path.realpath(path)
    while not os.path.ismount(path) and path != (parent := os.path.dirname(path)):
        try:
            sync_folder(parent)
        except OSError as problem:
            if problem.errno not in _CANNOT_SYNC:
                raise
        path = parent
