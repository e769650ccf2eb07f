"""The portable way to make an open file or directory survive a power loss."""

from __future__ import annotations

import errno
import fcntl
import os


def sync_file(descriptor: int, data_only: bool = False) -> None:
    """Flush to the storage device; with `data_only`, timestamps may be skipped. Raises OSError.

    On macOS `fsync` leaves the data in the drive's cache, so F_FULLFSYNC is used where the file system supports it.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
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
