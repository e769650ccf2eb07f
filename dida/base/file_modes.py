"""Creates DIDA's own files, such as data and logs, so that only their owner can read them.

The process's umask is left alone, because it also applies to blobs and to what users' code writes. A file or directory
that already exists keeps the mode that its owner has given it.
"""

from __future__ import annotations

import os
from contextlib import suppress

from dida.base.ownership import (
    open_file,
)

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700


def private(path: str, flags: int) -> int:
    """Open a file, which is private if this creates it. Pass this function to `open` as its `opener`."""
    return open_file(path, flags, PRIVATE_FILE)


def prepare_private(path: str | os.PathLike[str]) -> None:
    """Create an empty private file for a library that takes no mode. If that fails, the library will report why.

    An existing file is not opened, since closing it would release the locks that SQLite holds on it in this process.
    SQLite gives its journals the mode of their database.
    """
    with suppress(OSError):
        os.close(private(os.path.realpath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL))
