"""Creates DIDA's own files, such as data and logs, so that only their owner can read them.

The process's umask is left alone, because it also applies to blobs and to what users' code writes. A file or directory
that already exists keeps the mode that its owner has given it.
"""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress

from dida.base.ownership import MAX_LINKS, open_file

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700
GROUP_DIRECTORY = 0o770
"""The mode of a directory that several accounts may share through its group, as far as the umask allows."""


def private(path: str, flags: int) -> int:
    """Open a file, and make it owner-only if this call creates it. Pass this function to `open` as its `opener`."""
    return open_file(path, flags, PRIVATE_FILE)


def private_log(path: str, flags: int) -> int:
    """Open a file like `private`, but raise OSError rather than wait for the reader of a FIFO."""
    descriptor = private(path, flags | os.O_NONBLOCK)
    os.set_blocking(descriptor, True)
    return descriptor


def is_regular_file(path: str) -> bool:
    """Return True if the path itself is a regular file, and not a link, a FIFO or a device."""
    return os.path.isfile(path) and not os.path.islink(path)


def is_open_at(descriptor: int, file: os.stat_result) -> bool:
    """Return True if the descriptor is open and refers to the file with the given `stat` result."""
    try:
        return os.path.samestat(os.fstat(descriptor), file)
    except OSError:
        return False


def open_missing_streams() -> None:
    """Open the null device in place of any closed stdin, stdout or stderr.

    Otherwise the next file to be opened would get that descriptor, and be replaced when the stream is redirected.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def is_stream(path: str) -> bool:
    """Return True if the path leads to a FIFO or a device, or to an open descriptor like /dev/stdout."""
    try:
        found = os.stat(path)
    except OSError:
        return False
    if stat.S_ISREG(found.st_mode):
        return _names_descriptor(path)
    return not stat.S_ISDIR(found.st_mode)


def _names_descriptor(path: str) -> bool:
    for _ in range(MAX_LINKS):
        directory = os.path.realpath(os.path.dirname(path))
        if re.fullmatch(r"/dev/fd|/proc/.+/fd", directory):
            return True
        try:
            path = os.path.join(directory, os.readlink(path))
        except OSError:  # it is not a link
            break
    return False


def prepare_private(path: str | os.PathLike[str]) -> None:
    """Create an empty, owner-only file before a library such as SQLite creates it with default permissions.

    Errors are ignored, since the library will report them. SQLite gives its journals the same permissions as the
    database.

    An existing file is not opened, because closing it would release this process's SQLite locks on it.
    """
    with suppress(OSError):
        os.close(private(os.path.realpath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL))
