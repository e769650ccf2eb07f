"""Copies several blobs at once, since each spends most of its time waiting for a bucket or a sync."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")

THREADS = 4
"""The number of copying threads. Each may hold some parts of an upload in memory."""
MAX_PENDING = 64
"""The limit on submitted calls with uncollected results, so that memory does not grow with the number of blobs."""


class Copiers:
    """A thread pool for copying blobs. Leaving its `with` block stops all writes, so the caller can clean up."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS)
        self._has_ended = False

    def __enter__(self) -> Copiers:
        return self

    def __exit__(self, *failure: object) -> None:
        self._has_ended = True
        self._threads.shutdown(cancel_futures=True)

    def map(self, work: Callable[..., T], calls: Iterable[Sequence[Any]]) -> Iterator[T]:
        """Yield the result for each list of arguments, in order. Only the caller's thread reads `calls`."""
        pending: deque[Future[T]] = deque()
        for arguments in calls:
            pending.append(self._threads.submit(work, *arguments))
            if len(pending) == MAX_PENDING:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()

    def interruptible(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks, but raise CancelledError once the pool is closing.

        An error or Ctrl-C then does not have to wait for a large blob.
        """
        for chunk in chunks:
            if self._has_ended:
                raise CancelledError
            yield chunk
