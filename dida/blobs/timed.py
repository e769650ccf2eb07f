"""Adds timeouts to a client's calls on a blob directory. Steps and flows have deadlines of their own.

A system call on a hung network mount cannot be interrupted, so each call runs in a thread that can be abandoned.
"""

from __future__ import annotations

import _thread
import io
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from threading import Thread
from typing import Any, BinaryIO, TypeVar, cast

from dida.blobs.files import Draft, Files
from dida.blobs.reader import CHUNK
from dida.blobs.stalls import MIN_DISK_BYTES_PER_SECOND
from dida.errors import Unavailable

T = TypeVar("T")

TIMEOUT = 30.0
"""The timeout of one call, in seconds. A call gets extra time for the bytes that it transfers."""
MAX_STUCK_THREADS = 8
"""While this many threads are stuck in timed-out calls on one store, new calls on that store fail at once."""


class TimedFiles:
    """Wraps a `Files` object so that a call which takes too long raises Unavailable."""

    def __init__(self, files: Files) -> None:
        self.where = files.where
        self._files = files
        self._stuck: list[Thread] = []

    def call(self, work: Callable[[], T], size: int = 0) -> T:
        """Run `work` in a thread and return its result, or raise Unavailable after a timeout.

        `size` is the number of bytes that it transfers, which extends the timeout.

        The call fails at once while `MAX_STUCK_THREADS` earlier ones are stuck. If no thread can start, `work` runs in
        the caller's thread, without a timeout.
        """
        result: Future[T] = Future()

        def run() -> None:
            try:
                result.set_result(work())
            except BaseException as problem:  # noqa: BLE001 - the caller raises it
                result.set_exception(problem)

        if sum(each.is_alive() for each in self._stuck) < MAX_STUCK_THREADS:
            try:
                (thread := Thread(target=run, daemon=True)).start()
            except RuntimeError:  # there are no threads left, or the interpreter is shutting down
                return work()
            if wait([result], TIMEOUT + size / MIN_DISK_BYTES_PER_SECOND).done:
                return result.result()
            self._stuck = [*filter(Thread.is_alive, self._stuck), thread]
        raise Unavailable(f"the blob store {self.where} does not answer: check its mount")

    @contextmanager
    def draft(self) -> Iterator[Draft]:
        stack = ExitStack()
        draft = self.call(lambda: stack.enter_context(self._files.draft()))
        try:
            yield _Draft(self, draft)
        finally:
            if any(each.is_alive() for each in self._stuck):
                _close_in_background(stack.close)
            else:
                with suppress(Unavailable):  # the sweep removes what is left
                    self.call(stack.close)

    def write(self, name: str, data: bytes) -> None:
        self.call(partial(self._files.write, name, data), len(data))

    def touch(self, name: str) -> None:
        self.call(partial(self._files.touch, name))

    def refresh(self, name: str) -> None:
        self.call(partial(self._files.refresh, name))

    def touched(self, name: str) -> float:
        return self.call(partial(self._files.touched, name))

    def sync(self) -> None:
        self.call(self._files.sync)

    def open(self, name: str) -> BinaryIO | None:
        source = self.call(partial(self._files.open, name))
        return source and cast(BinaryIO, _Reader(self, source))

    def read_range(self, name: str, start: int, count: int) -> bytes | None:
        return self.call(partial(self._files.read_range, name, start, count))

    def modified(self, name: str) -> float | None:
        return self.call(partial(self._files.modified, name))

    def sizes(self) -> Iterator[tuple[str, int]]:
        files = self._files.sizes()
        return iter(lambda: self.call(lambda: next(files, None)), None)

    def listing(self) -> dict[str, float]:
        return self.call(self._files.listing)

    def delete(self, name: str) -> None:
        self.call(partial(self._files.delete, name))


def _close_in_background(close: Callable[[], object]) -> None:
    """Close a file in a background thread, since closing waits for a hung mount and for other calls on the file.

    If no thread can start, the file is closed in the caller's thread.
    """

    def run() -> None:
        with suppress(OSError):
            close()

    try:
        _thread.start_new_thread(run, ())  # Thread.start waits for the thread, which never runs during shutdown
    except RuntimeError:  # there are no threads left
        run()


class _Draft:
    def __init__(self, files: TimedFiles, draft: Draft) -> None:
        self._files = files
        self._draft = draft
        self._size = 0

    def write(self, data: bytes, /) -> None:
        self._size += len(data)
        self._files.call(partial(self._draft.write, data), len(data))

    def commit(self, name: str) -> None:
        self._files.call(partial(self._draft.commit, name), self._size)


class _Reader:
    def __init__(self, files: TimedFiles, source: BinaryIO) -> None:
        self._files = files
        self._source = source
        self._position = 0
        self._ahead = memoryview(b"")
        """The read-ahead buffer, which saves short reads from starting a thread each."""

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        if whence == io.SEEK_CUR:
            offset, whence = self._position + offset, io.SEEK_SET
        self._position, self._ahead = self._files.call(partial(self._source.seek, offset, whence)), memoryview(b"")
        return self._position

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            return b"".join(iter(partial(self.read, CHUNK), b""))

        def work() -> bytes:
            self._source.seek(start)  # a read that was given up may have moved it
            return self._source.read(max(size, CHUNK))

        start = self._position
        if size <= len(self._ahead):
            data, self._ahead = bytes(self._ahead[:size]), self._ahead[size:]
        else:
            whole = self._files.call(work, size)
            data, self._ahead = whole[:size], memoryview(whole[size:])
        self._position += len(data)
        return data

    def close(self) -> None:
        _close_in_background(self._source.close)

    def __enter__(self) -> _Reader:
        return self

    def __exit__(self, *failure: Any) -> None:
        self.close()
