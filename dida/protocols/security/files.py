"""Files that others replace while a node runs: certificates, keys, tokens."""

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
    """What a file says, read again when it has changed. A new text that is wrong changes nothing."""

    def __init__(self, path: Path, read: Callable[[bytes], T]) -> None:
        """UserError if the file can't be read, or is wrong."""
        self.path = path
        self._read = read
        self._seen = self._state()
        self._value = read(self._bytes())
        self.problem = ""
        """Why the newest text does not count; empty if it does."""

    def value(self) -> T:
        """Return what the file says now, or what it contained when it was right last."""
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
    """Write a file atomically and durably; only its owner may ever read one of mode 0600."""
    try:
        replace_file(path, text, mode)
    except OSError as problem:
        raise UserError(f"cannot write {path}: {(problem.strerror or '').lower()}") from None


def replace_file(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Like `write`, but raises OSError. After a power cut the file has either its old or its new content."""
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
    """Keep other commands from changing files of a folder meanwhile."""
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
