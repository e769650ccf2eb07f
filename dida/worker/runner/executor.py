"""The default executor of the asyncio loop that steps share, which runs `asyncio.to_thread` and name look-ups.

It has asyncio's usual size, since programs rely on that to bound their connections. While it is full, a task that has
no call running may still make one, so the runs of one task cannot stop all others. No task ever has more calls running
than that size.
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from functools import partial
from itertools import count
from threading import Lock
from typing import Any, NamedTuple, TypeVar

from dida.base.step_variables import Inheritance
from dida.functions.origin import current_run

T = TypeVar("T")

MAX_SPARE = 1000
"""The most threads beyond the usual size. They start on demand."""

calling_task: ContextVar[str] = ContextVar("calling_task", default="")
"""The name of the task whose step runs in this context."""


class _Call(NamedTuple):
    number: int
    task: str
    work: Callable[[], Any]
    future: Future[Any]


class SharedExecutor(ThreadPoolExecutor):
    """It keeps the waiting calls itself, and gives each of the others a thread."""

    def __init__(self, size: int = 0, thread_name_prefix: str = "asyncio") -> None:
        self._size = size or min(32, (os.cpu_count() or 1) + 4)
        super().__init__(self._size + MAX_SPARE, thread_name_prefix)
        self.calls: dict[Future[Any], str] = {}
        """The run of each call that is running or waiting."""
        self._lock = Lock()
        self._numbers = count()
        self._running: Counter[str] = Counter()
        self._waiting: dict[str, deque[_Call]] = {}

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        work = partial(fn, *args, **kwargs)
        if inheritance := Inheritance.capture():
            work = partial(inheritance.call, work)
        call = _Call(next(self._numbers), calling_task.get(), work, Future())
        self.calls[call.future] = current_run.get()
        call.future.add_done_callback(self.calls.pop)

        with self._lock:
            if self._may_start(call.task):
                self._running[call.task] += 1
                Context().run(super().submit, self._work, call)  # it goes on with the calls of other steps
            else:
                self._waiting.setdefault(call.task, deque()).append(call)
        return call.future

    def _may_start(self, task: str) -> bool:
        return not self._running[task] or self._running.total() < self._size

    def _work(self, call: _Call | None) -> None:
        """Make a call, and then the waiting ones that may take its place."""
        while call is not None:
            _complete(call.future, call.work)
            with self._lock:
                self._running[call.task] -= 1
                call = self._next_call()

    def _next_call(self) -> _Call | None:
        """Take the oldest call that may start. A task that has none running goes first."""
        allowed = [calls[0] for task, calls in self._waiting.items() if self._may_start(task)]
        if not allowed:
            return None
        call = min(allowed, key=lambda each: (self._running[each.task] > 0, each.number))
        self._waiting[call.task].popleft()
        if not self._waiting[call.task]:
            del self._waiting[call.task]
        self._running[call.task] += 1
        return call


def _complete(future: Future[T], work: Callable[[], T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(work())
    except BaseException as problem:  # noqa: BLE001 - it is raised where the future is awaited
        future.set_exception(problem)
