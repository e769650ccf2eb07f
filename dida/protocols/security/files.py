"""Reloads, atomically writes and locks files that may change while a node runs: certificates, keys and tokens."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Generic, TypeVar

from dida.base.fsync import sync_file, sync_folder
from dida.base.ownership import open_file, owner_of
from dida.base.platforms import WINDOWS
from dida.errors import UserError

if not WINDOWS:
    from fcntl import LOCK_EX, flock

T = TypeVar("T")


class Watched(Generic[T]):
    """The parsed content of a file, reloaded when the file changes. If it becomes invalid, the old value stays."""

    def __init__(self, path: Path, read: Callable[[bytes], T]) -> None:
        """Load the file, and parse it with `read`. Raises UserError if it is unreadable or invalid."""
        self.path = path
        self._read = read
        self._seen = self._state()
        self._value = read(self._bytes())
        self.problem = ""
        """Why the last call of `value` could not use the file, or empty if it could."""

    def value(self) -> T:
        """Return the file's parsed content, reloading the file if it has changed.

        If the file has become invalid, return the last valid content.
        """
        try:
            state = self._state()
            if state != self._seen:
                self._value = self._read(self._bytes())
                self._seen = state
            self.problem = ""
        except UserError as problem:  # it is looked at again until it is right
            self.problem = str(problem)
        return self._value

    def _state(self) -> tuple[int, int, int]:
        try:
            found = os.stat(self.path)
        except OSError as problem:
            raise UserError(f"cannot read {self.path}: {(problem.strerror or '').lower()}") from None
        return found.st_mtime_ns, found.st_size, found.st_ino

    def _bytes(self) -> bytes:
        try:
            return self.path.read_bytes()
        except OSError as problem:
            raise UserError(f"cannot read {self.path}: {(problem.strerror or '').lower()}") from None


def write(path: Path, text: bytes, mode: int = 0o644) -> None:
    """Write a file atomically and durably. It is created with `mode`, before it has any content. Raises UserError."""
    try:
        replace_file(path, text, mode)
    except OSError as problem:
        raise UserError(f"cannot write {path}: {(problem.strerror or '').lower()}") from None


def replace_file(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Write a file atomically, so that it has either its old or its new content after a power cut. Raises OSError."""
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with open(open_file(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, owner_of(path)), "wb") as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())
    new.replace(path)
    sync_folder(path.parent)


@contextmanager
def alone_in(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on a folder, so that other commands do not change its files meanwhile."""
    if WINDOWS:  # it can lock only files, and gives up after ten seconds
        msvcrt = import_module("msvcrt")
        with open(folder / ".lock", "ab") as file:
            msvcrt.locking(file.fileno(), msvcrt.LK_LOCK, 1)
            try:
                yield
            finally:
                msvcrt.locking(file.fileno(), msvcrt.LK_UNLCK, 1)
        return
    number = os.open(folder, os.O_RDONLY)
    try:
        flock(number, LOCK_EX)
        yield
    finally:
        os.close(number)
