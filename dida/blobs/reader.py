"""Reads a blob and checks it against its hash."""

from __future__ import annotations

import io
from hashlib import sha256
from typing import Any, BinaryIO

from dida.blobs.references import Reference
from dida.errors import Damaged, Unavailable

CHUNK = 2**20


def damaged(reference: Reference, where: str) -> Damaged:
    """Return the error for a blob whose content is not the one that was stored."""
    return Damaged(f"the blob {reference.digest} in {where} is damaged: restore it, or store its content again")


def unreadable(where: str, problem: OSError) -> Unavailable:
    """Return the error for a read that has failed."""
    return Unavailable(f"cannot read from the blob store {where}: {(problem.strerror or str(problem)).lower()}")


class VerifyingReader(io.RawIOBase):
    """A stream that checks a blob's hash, and raises Damaged instead of returning a corrupt blob's last bytes.

    A read that is not sequential first verifies the whole blob.
    """

    def __init__(self, source: BinaryIO, reference: Reference, where: str) -> None:
        self._source = source
        self._reference = reference
        self._where = where
        self._hash = sha256()
        self._hashed = self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        if (position := offset + (0, self._position, self._reference.size)[whence]) < 0:
            raise OSError(22, "negative seek position")
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(view := memoryview(buffer).cast("B")))
        view[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        parts = list(iter(lambda: self._read(self._reference.size), b""))
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _read(self, count: int) -> bytes:
        size = self._reference.size
        while self._position != self._hashed < size:
            self._take(self._hashed, CHUNK)
        data = self._take(self._position, count) if self._position < size and count else b""
        if self._hashed == size and self._hash.hexdigest() != self._reference.digest:
            raise damaged(self._reference, self._where)
        self._position += len(data)
        return data

    def _take(self, start: int, count: int) -> bytes:
        try:
            if self._source.tell() != start:
                self._source.seek(start)
            data = self._source.read(min(count, self._reference.size - start))
        except OSError as problem:
            raise unreadable(self._where, problem) from None
        if not data:
            raise damaged(self._reference, self._where)
        if start == self._hashed:
            self._hash.update(data)
            self._hashed += len(data)
        return data

    def close(self) -> None:
        self._source.close()
        super().close()
