"""Temporary files for the results that wait behind a slow item of a map.

The files have no names, so they cannot outlive the process. Each is closed once nothing refers to a value in it, which
lets an endless map give its space back as it goes.
"""

from __future__ import annotations

import errno
import json
import os
from shutil import disk_usage
from tempfile import TemporaryFile, gettempdir
from typing import Any
from weakref import WeakSet

from attrs import frozen

FILE_SIZE = 64 * 2**20
"""The size in bytes at which a spool file is full."""
DISK_SHARE = 0.25
"""The fraction of the available disk space that a map's temporary files may use.

The available space is the free space plus the current size of those files.
"""


class _File:
    """An append-only temporary file.

    A forked child shares the file and its position, so only the creator writes, and reads do not use the position.
    """

    def __init__(self) -> None:
        self.size = 0
        self._creator = os.getpid()
        self._file = TemporaryFile(buffering=0)  # noqa: SIM115 - `__del__` closes it

    def __del__(self) -> None:
        """Close the file. `weakref.finalize` would close it too early for the program's exit handlers."""
        if hasattr(self, "_file"):  # opening it may have failed
            self._file.close()

    @property
    def is_writable(self) -> bool:
        return self.size < FILE_SIZE and self._creator == os.getpid()

    def append(self, data: bytes) -> Spooled:
        offset = self._file.seek(self.size)
        if self._file.write(data) != len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.size += len(data)
        return Spooled(self, offset, len(data))

    def read(self, offset: int, length: int) -> bytes:
        if hasattr(os, "pread"):
            return os.pread(self._file.fileno(), length, offset)
        self._file.seek(offset)  # Windows has neither pread nor fork
        return self._file.read(length)


@frozen
class Spooled:
    """A handle to a value in a spool. It keeps the value's file open."""

    _file: _File
    _offset: int
    _length: int

    def read(self) -> Any:
        """Return the value."""
        return json.loads(self._file.read(self._offset, self._length))


class Spool:
    """Keeps JSON values on disk. They may be read in any order."""

    def __init__(self) -> None:
        self._files: WeakSet[_File] = WeakSet()

    def write(self, value: Any) -> Spooled:
        """Store a value, and return its handle. Raises OSError if there is no room; earlier values stay readable."""
        data = json.dumps(value, ensure_ascii=False).encode(errors="surrogatepass")
        used = sum(file.size for file in self._files)
        if used + len(data) > DISK_SHARE * (used + disk_usage(gettempdir()).free):
            raise OSError(f"they would take over {DISK_SHARE:.0%} of the free space in {gettempdir()}")

        file = next((each for each in self._files if each.is_writable), None) or _File()
        self._files.add(file)
        return file.append(data)
