"""Caches on disk the operator files that are sent to an engine's process, and evicts unused ones and their modules."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from shutil import rmtree
from tempfile import mkdtemp
from threading import Lock

import msgspec

from dida.worker.runner.code import packages
from dida.worker.runner.code.temporary import own_folder

PICKLE_BY_VALUE_MARKER = "__main__"
"""A word that makes Dask pickle the cached modules by value, since other machines cannot import them.

The word is part of the cache directory's name, and so of each module's name. Dask uses cloudpickle for a task graph
only if the graph's plain pickle contains this word (`distributed.protocol.pickle`).
"""
MAX_UNUSED_FILE_SETS = 20
"""How many unused sets of files stay cached. Each edit of an operator creates a new set."""


def write_files(folder: str, files: Mapping[str, bytes]) -> None:
    """Write the files that do not exist yet in `folder`. Scripts and programs become executable. Raises OSError."""
    for name, content in files.items():
        path = os.path.join(folder, name)
        if not os.path.exists(path):
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "wb") as file:
                file.write(content)
            if content.startswith((b"#!", b"\x7fELF")):
                os.chmod(path, 0o700)


class Unpacked:
    """A process's on-disk cache of sets of operator files.

    Identical sets share a folder, so that they are imported only once.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._place = ""
        self._users: dict[str, int] = {}
        """The number of steps that use each folder, with the least recently used folder first."""

    @contextmanager
    def folder(self, files: Mapping[str, bytes]) -> Iterator[str]:
        """Yield a folder that has these files. Raises OSError."""
        with self._lock:
            path = self._written(files)
            self._users[path] = self._users.pop(path, 0) + 1
        try:
            yield path
        finally:
            with self._lock:
                self._users[path] -= 1
                self._forget_old()

    def _written(self, files: Mapping[str, bytes]) -> str:
        """Return the cache folder for these files, after writing any that are missing.

        Files can go missing when the system cleans up temporary files.
        """
        if not os.path.isdir(self._place):
            self._place = mkdtemp(prefix=PICKLE_BY_VALUE_MARKER, dir=own_folder())
        folder = os.path.join(self._place, sha256(msgspec.json.encode(sorted(files.items()))).hexdigest())
        write_files(folder, files)
        return folder

    def _forget_old(self) -> None:
        unused = [path for path, users in self._users.items() if not users]
        for path in unused[: max(0, len(unused) - MAX_UNUSED_FILE_SETS)]:
            del self._users[path]
            rmtree(path, ignore_errors=True)
            packages.forget_stale(path)
