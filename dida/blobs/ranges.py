"""A seekable stream over a file on a server that returns ranges of bytes."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any

MAX_RANGE_BYTES = 4 * 2**20
"""The maximum number of bytes that one request fetches, which is also the size of the stream's buffer."""
MIN_BYTES_PER_SECOND = 16 * 1024
"""The lowest transfer rate that the timeouts for S3 and the gateway allow for, in bytes per second."""


class RangeReader(io.RawIOBase):
    """A seekable stream that gets its bytes by calling `fetch(start, end)`.

    `first` is the beginning of the file, if the caller has it already. No connection stays open between reads, so the
    reader may take its time.
    """

    def __init__(self, fetch: Callable[[int, int], bytes], size: int, first: bytes = b"") -> None:
        self._fetch = fetch
        self._size = size
        self._held = first
        self._start = self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        if not 0 <= self._position - self._start < len(self._held):
            self._held = self._fetch(self._position, min(self._position + MAX_RANGE_BYTES, self._size))
            self._start = self._position
        data = memoryview(self._held)[self._position - self._start :][: len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
