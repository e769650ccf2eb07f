"""The default executor of the asyncio loop that steps share, which runs `asyncio.to_thread` and name look-ups.

It has asyncio's usual size, since programs rely on that to bound their connections. While it is full, each run may
have one call in a spare thread, so the calls of one task cannot stop all others.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from dida.functions.origin import current_run

T = TypeVar("T")

MAX_SPARE = 1000
"""The most spare threads. They start on demand."""


class SharedExecutor(ThreadPoolExecutor):
    """Only the loop's thread may submit calls."""

    def __init__(self, size: int = 0, thread_name_prefix: str = "asyncio") -> None:
        self._size = size or min(32, (os.cpu_count() or 1) + 4)
        super().__init__(self._size, thread_name_prefix)
        self.calls: dict[Future[Any], str] = {}
        """The run of each call that has one of the regular threads, or is waiting for one."""
        self._spare = ThreadPoolExecutor(MAX_SPARE, f"{thread_name_prefix}-spare")
        self._spare_calls: WeakValueDictionary[str, Future[Any]] = WeakValueDictionary()

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        run = current_run.get()
        if len(self.calls) >= self._size and self._may_use_spare(run):
            future = self._spare_calls[run] = self._spare.submit(fn, *args, **kwargs)
            return future

        future = super().submit(fn, *args, **kwargs)
        self.calls[future] = run
        future.add_done_callback(self.calls.pop)
        return future

    def _may_use_spare(self, run: str) -> bool:
        last = self._spare_calls.get(run)
        return (last is None or last.done()) and len(self._spare_calls) < MAX_SPARE

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._spare.shutdown(wait, cancel_futures=cancel_futures)
        super().shutdown(wait, cancel_futures=cancel_futures)
