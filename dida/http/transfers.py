"""Streams uploads and downloads of any size in bounded memory. Threads do the file I/O, a chunk at a time."""

from __future__ import annotations

import tempfile
from contextlib import suppress
from typing import IO, Any, BinaryIO

from attrs import frozen
from twisted.internet.defer import Deferred
from twisted.internet.defer import TimeoutError as TookTooLong
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure
from twisted.web.server import Request

from dida.errors import DidaError, StorageFull
from dida.http.backpressure import Backpressure

CHUNK_BYTES = 2**20
MAX_UPLOADS = 32
"""The most uploads at a time. Each holds a few pieces in memory."""
MAX_DOWNLOADS = 64
TRANSFER_STALL_SECONDS = 60.0
"""Seconds for which a transfer may make no progress."""


class Upload:
    """Collects a body in a temporary file. The transport is paused while the disk lags behind."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport
        self._file: IO[bytes] | None = None
        self._pending = bytearray()
        self._writing = self._closed = False
        self._problem = ""
        self._waiting: Deferred[None] | None = None

    def write(self, data: bytes) -> None:
        """Append data to the body. After a disk error, further data is dropped, and `take` raises StorageFull."""
        if self._problem:
            return
        self._pending += data
        if len(self._pending) >= CHUNK_BYTES:
            if self._writing:
                self._transport.pauseProducing()
            else:
                self._flush()

    def _flush(self) -> None:
        data, self._pending, self._writing = self._pending, bytearray(), True
        deferToThread(self._append, data).addBoth(self._on_written)

    def _append(self, data: bytearray) -> None:
        self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
        self._file.write(data)
        self._file.flush()

    def _on_written(self, failure: Failure | None) -> None:
        self._writing = False
        if self._closed:
            self.close()
            return
        if failure is not None:
            self._problem = str(getattr(failure.value, "strerror", None) or failure.value).lower()
            self._pending.clear()
        if len(self._pending) >= CHUNK_BYTES:
            self._flush()
        self._transport.resumeProducing()
        if (waiting := self._waiting) is not None:
            self._waiting = None
            waiting.callback(None)

    async def take(self) -> IO[bytes]:
        """Return the whole body, which the caller then has to close. Raises StorageFull."""
        while self._writing or (not self._problem and (self._pending or self._file is None)):
            if not self._writing:
                self._flush()
            self._waiting = Deferred()
            await self._waiting
        if self._problem or self._file is None:
            raise StorageFull(f"the gateway cannot hold the upload: {self._problem}: free some space, or set TMPDIR")
        file, self._file = self._file, None
        return file

    def close(self) -> None:
        """Discard the temporary file, unless `take` has handed it over."""
        self._closed = True
        if self._file is not None and not self._writing:
            with suppress(OSError):
                self._file.close()


@frozen
class Download:
    """A response body of `size` bytes: the chunk `first`, followed by the rest from `source`."""

    source: BinaryIO
    first: bytes
    size: int

    async def send(self, request: Request, reactor: Any) -> None:
        """Write the body as fast as the client reads.

        After an error, the connection is aborted, so that the client notices the incomplete body. It is also aborted if
        the client stalls for `TRANSFER_STALL_SECONDS`.
        """
        request.registerProducer(backpressure := Backpressure(reactor, TRANSFER_STALL_SECONDS), True)
        try:
            request.write(self.first)
            left = self.size - len(self.first) if request.method != b"HEAD" else 0
            while left:
                await backpressure.room()
                if not (piece := await deferToThread(self.source.read, min(CHUNK_BYTES, left))):
                    raise EOFError
                request.write(piece)
                left -= len(piece)
        except (DidaError, OSError, EOFError, TookTooLong):
            transport: Any = request.transport
            transport.abortConnection()
            return
        finally:
            deferToThread(self.source.close)  # it waits for a read that is under way
        request.unregisterProducer()
        request.finish()
