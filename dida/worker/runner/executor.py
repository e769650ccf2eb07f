"""The default executor of the asyncio loop that steps share, which runs `asyncio.to_thread` and name look-ups.

It has asyncio's usual size unless `executor-threads` is set, since programs rely on that to bound their connections.
While it is full, a task that has no active call may still make one, so the runs of one task cannot stop all others. A
call that waits for another run is not active ("at work"), since that run may need a thread too.

The active calls may also be waiting for a lock or a connection that another run of their task took in an earlier call.
So if none of them finishes, the oldest such run gets a spare thread. They may just be slow, which looks the same, so
each thread beyond the usual size makes the wait for the next one four times as long.
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from itertools import count
from threading import Lock, Thread, local
from typing import Any, NamedTuple, TypeVar

from attrs import define, field

from dida.functions.origin import current_run
from dida.process.clock import monotonic, sleep

T = TypeVar("T")

MAX_SPARE_THREADS = 1000
"""The maximum number of spare threads, beyond the executor's regular size. They start on demand."""
STALL_SECONDS = 0.5
"""The seconds after which a task counts as stalled, if its executor calls have made no progress.

One run of a stalled task may get a spare thread. Each active call of the task beyond the executor's size makes the wait
four times as long.
"""
WATCH_SECONDS = 0.1
"""The pause between two checks for a stall."""


@define(eq=False)
class Caller:
    """One attempt's use of the shared executor: its running and queued calls, and how long they have waited."""

    task: str = ""
    began: float = field(factory=monotonic)
    has_called: bool = False
    """True once one of the attempt's calls has started. From then on, the attempt may be holding a lock."""
    running: int = 0
    spare_call: Future[Any] | None = None
    """The attempt's latest call in a spare thread, or None if it has never been granted a spare thread.

    A spare thread is granted when a task's calls stall. The attempt may then use one for the rest of its calls.
    """
    _queued: set[Future[Any]] = field(factory=set)
    _queued_since: float = 0.0
    _waited: float = 0.0

    def on_queued(self, call: Future[Any]) -> None:
        """Note that one of its calls has been submitted."""
        if not self._queued:
            self._queued_since = monotonic()
        self._queued.add(call)

    def on_dequeued(self, call: Future[Any]) -> None:
        """Record that a call has started or was cancelled, unless that is already recorded."""
        if call in self._queued:
            self._waited = self.waited()
            self._queued_since = monotonic()
            self._queued.discard(call)

    def waited(self) -> float:
        """Return the seconds for which any of its calls has waited for a thread."""
        return self._waited + (monotonic() - self._queued_since if self._queued else 0.0)


current_caller: ContextVar[Caller] = ContextVar("current_caller")
_this_thread = local()


class _Call(NamedTuple):
    number: int
    caller: Caller
    work: Callable[[], Any]
    future: Future[Any]
    context: Context
    """The caller's context. Tracing libraries wrap `ThreadPoolExecutor.submit`, and read the context there."""


class SharedExecutor(ThreadPoolExecutor):
    """A thread pool that queues calls per task, and adds spare threads so that one task cannot starve the others."""

    def __init__(self, size: int = 0, thread_name_prefix: str = "asyncio") -> None:
        self.size = size or min(32, (os.cpu_count() or 1) + 4)
        super().__init__(self.size, thread_name_prefix)
        self.calls: dict[Future[Any], str] = {}
        """The run id of each running or waiting call."""
        self.threads_freed = 0
        """The number of calls that have finished in regular threads, as opposed to spare ones."""
        self._spare = ThreadPoolExecutor(MAX_SPARE_THREADS, f"{thread_name_prefix}-spare")
        self._lock = Lock()
        self._numbers = count()
        self._running = 0
        self._free = self.size
        """The number of idle regular threads, not counting spare ones."""
        self._active_calls: Counter[str] = Counter()
        self._waiting: dict[str, deque[_Call]] = {}
        self._admitted: deque[_Call] = deque()
        """The calls that start even if the executor is full."""
        self._last_progress: dict[str, float] = {}
        """When a call of each task last started or ended."""
        self._is_watching = False

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        caller = current_caller.get(None) or Caller()
        call = _Call(next(self._numbers), caller, partial(fn, *args, **kwargs), Future(), copy_context())
        self.calls[call.future] = current_run.get()
        call.future.add_done_callback(partial(self._on_done, caller))
        with self._lock:
            caller.on_queued(call.future)
            if caller.spare_call is not None and caller.spare_call.done():
                self._admit(call)
            else:
                self._waiting.setdefault(caller.task, deque()).append(call)
        self._start_calls()
        self._start_watching()
        return call.future

    def _on_done(self, caller: Caller, future: Future[Any]) -> None:
        del self.calls[future]
        if future.cancelled():
            with self._lock:
                caller.on_dequeued(future)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        for future in list(self.calls) if cancel_futures else ():
            future.cancel()
        if wait:
            futures.wait(list(self.calls))
        super().shutdown(wait)
        self._spare.shutdown(wait)

    def _start_calls(self) -> None:
        while True:
            with self._lock:
                if (call := self._next_call()) is None:
                    return
                is_usual = self._free > 0
                self._count(call, is_usual, 1)
                call.caller.on_dequeued(call.future)
            try:
                call.context.run(super().submit if is_usual else self._spare.submit, self._work, call, is_usual)
            except RuntimeError as problem:  # it has been shut down, or no thread can start
                with self._lock:
                    self._count(call, is_usual, -1)
                _complete(call.future, partial(_raise, problem))

    def _next_call(self) -> _Call | None:
        """Dequeue the next call that may start, or return None.

        Admitted calls go first. After them comes the oldest call, preferring tasks that have no active call.
        """
        if self._admitted:
            return self._admitted.popleft()

        has_room = self._running < self.size
        allowed = [calls[0] for task, calls in self._waiting.items() if has_room or not self._active_calls[task]]
        if not allowed:
            return None
        call = min(allowed, key=lambda each: (self._active_calls[each.caller.task] > 0, each.number))
        self._dequeue(call)
        return call

    def _dequeue(self, call: _Call) -> None:
        task = call.caller.task
        self._waiting[task].remove(call)
        if not self._waiting[task]:
            del self._waiting[task]

    def _admit(self, call: _Call) -> None:
        call.caller.spare_call = call.future
        self._admitted.append(call)

    def _start_watching(self) -> None:
        with self._lock, suppress(RuntimeError):  # if no thread can start, neither can a spare one
            if self._waiting and not self._is_watching:
                # In an empty context, the thread belongs to no attempt.
                Context().run(Thread, target=self._watch, name="executor-stalls", daemon=True).start()
                self._is_watching = True

    def _watch(self) -> None:
        """Look for stalls as long as any call is waiting."""
        while True:
            sleep(WATCH_SECONDS)
            self.relieve_stalls(monotonic())
            with self._lock:
                if not self._waiting:
                    self._is_watching = False
                    return

    def relieve_stalls(self, now: float) -> None:
        """Give a spare thread to one waiting call of each stalled task.

        A task is stalled if its calls have made no progress for too long. Only attempts that have made an earlier call,
        and have none running, qualify.
        """
        with self._lock:
            for task, calls in list(self._waiting.items()):
                excess = max(0, self._active_calls[task] - self.size)
                if (now - self._last_progress.get(task, now)) / STALL_SECONDS < 4**excess:
                    continue
                candidates = [call for call in calls if call.caller.has_called and not call.caller.running]
                if candidates:
                    oldest = min(candidates, key=lambda call: call.caller.began)
                    self._dequeue(oldest)
                    self._admit(oldest)
                    self._last_progress[task] = now
        self._start_calls()

    def _count(self, call: _Call, is_usual: bool, change: int) -> None:
        self._running += change
        self._free -= change * is_usual
        self._active_calls[call.caller.task] += change
        call.caller.running += change
        call.caller.has_called = True
        if call.caller.spare_call is None:  # a run with a thread of its own says nothing about the others
            self._last_progress[call.caller.task] = monotonic()

    def _work(self, call: _Call, is_usual: bool) -> None:
        _this_thread.on_wait = partial(self._on_wait, call.caller.task)
        _complete(call.future, call.work)
        del _this_thread.on_wait
        with self._lock:
            self.threads_freed += is_usual
            self._count(call, is_usual, -1)
        self._start_calls()

    def _on_wait(self, task: str, change: int) -> None:
        with self._lock:
            self._active_calls[task] -= change
        self._start_calls()


@contextmanager
def not_at_work() -> Iterator[None]:
    """Mark a `with` block in which an executor call only waits for other runs.

    During the block, the call does not count as active, so another call of its task may start. This has no effect
    outside the shared executor's threads.
    """
    on_wait = vars(_this_thread).pop("on_wait", None)  # a wait within this one must not count again
    if on_wait is None:
        yield
        return
    on_wait(1)
    try:
        yield
    finally:
        on_wait(-1)
        _this_thread.on_wait = on_wait


def _raise(problem: Exception) -> None:
    raise problem


def _complete(future: Future[T], work: Callable[[], T]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(work())
    except BaseException as problem:  # noqa: BLE001 - it is raised where the future is awaited
        future.set_exception(problem)
