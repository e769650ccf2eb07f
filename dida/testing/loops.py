"""The event loop on which the `async def` steps of tests run.

A module's connection pool belongs to the loop that first used it, and outlasts a test. So the loop lasts as long as the
process, as a runner's does. It only runs during a step. Steps get a second loop only while the first is taken, as by
another thread's test or by a step that hangs.
"""

from __future__ import annotations

import asyncio
import atexit
import sys
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from threading import Lock
from traceback import walk_stack
from typing import Any, TypeVar
from weakref import WeakSet

from dida.client.connections.driver import is_debugging
from dida.client.forks import PerProcess
from dida.client.sending.shared import test_client
from dida.functions.resources import close_resources, open_resources
from dida.testing.lendable_loop import LendableLoop
from dida.testing.lock import step_executor, step_lock

T = TypeVar("T")

BLOCKED_AFTER_SECONDS = 5.0
"""How long a nested step waits to start on the event loop of the step that submitted it.

After this time, that loop counts as blocked and another loop is used.
"""

_current_step: ContextVar[_Step | None] = ContextVar("current_step", default=None)
"""The step that the current code belongs to.

It is None in the code of a shared resource, whose asyncio tasks must outlast the step.
"""


class _Step:
    """The tasks and threads of one step."""

    def __init__(self, loop: _Loop) -> None:
        self.loop = loop
        self.tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.executor = step_executor()
        self.has_ended = False

    def call_in_thread(self, function: Callable[..., T], *args: Any) -> T:
        """Mark the current executor thread as part of this step, and then call `function`.

        Executor threads do not inherit the step's context variables.
        """
        _current_step.set(self)
        return function(*args)

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run the step, then cancel its leftover tasks and wait for its threads. Return its result."""
        try:
            return await asyncio.create_task(work)
        finally:
            await _cancel(set(self.tasks))
            self.has_ended = True
            with ThreadPoolExecutor(1) as thread:
                await self.loop.run_in_executor(thread, self.executor.shutdown)


class _Loop(LendableLoop):
    """An event loop that runs one top-level step at a time, along with any nested steps that this step submits."""

    def __init__(self) -> None:
        super().__init__()
        self.taken = Lock()
        self._steps: set[asyncio.Task[Any]] = set()
        self._thread: ThreadPoolExecutor | None = None
        """The thread that runs the loop. It exists from a test's first step until `clean_up`."""

    @property
    def is_idle(self) -> bool:
        """True if no step is running on this loop."""
        return not self._steps

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = super().create_task(coro, **options)
        if step := _current_step.get():
            step.tasks.add(task)
        return task

    def call_soon_threadsafe(self, callback: Callable[..., object], *args: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        # asgiref remembers the last loop that called a thread, and would wait for this one unless it refuses.
        if callback == self.create_task and self.is_idle and not self.is_running():
            raise RuntimeError("the event loop of a test's tasks only runs during a task")
        return super().call_soon_threadsafe(callback, *args, **options)

    def set_default_executor(self, executor: Any) -> None:
        step = _current_step.get()
        if step is None or step.has_ended or not isinstance(executor, ThreadPoolExecutor):
            super().set_default_executor(executor)
        else:
            step.executor = executor

    def run_in_executor(self, executor: Executor | None, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        step = _current_step.get()
        if executor is None and step is not None and not step.has_ended:
            return super().run_in_executor(step.executor, step.call_in_thread, func, *args)
        return super().run_in_executor(executor, func, *args)

    def run_outermost(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a top-level step in the loop's thread, and return its result once all steps on the loop have ended."""
        self._thread = self._thread or ThreadPoolExecutor(1, "dida-asyncio")
        task = self._start(work)
        with self._sharing_lock():
            self._thread.submit(self.run_until, lambda: self.is_idle).result()
        return task.result()

    def run_inside(self, work: Coroutine[Any, Any, T], sender: _Step | None) -> T:
        """Run a nested step that was submitted from the loop's own thread, and return its result.

        The submitting callback blocks, so the loop is run again from inside that callback until the step finishes.
        """
        with self._sharing_lock(), self.lent(lambda context: context.get(_current_step) is sender):
            task = self._start(work)
            if _has_room_on_stack():  # SQLAlchemy's greenlets only resume in the thread that has started them
                self.run_until(task.done)
            else:
                with ThreadPoolExecutor(1, "dida-asyncio") as thread:
                    thread.submit(self.run_until, task.done).result()
        return task.result()

    def run_beside(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T] | None:
        """Run a nested step that was submitted from another thread, and return its finished asyncio task.

        Return None if the loop does not start the step within `BLOCKED_AFTER_SECONDS`.
        """
        finished: Future[asyncio.Task[T]] = Future()

        def start() -> None:
            if finished.set_running_or_notify_cancel():
                self._start(work).add_done_callback(finished.set_result)

        with self._sharing_lock():
            self.call_soon_threadsafe(start)
            wait([finished], BLOCKED_AFTER_SECONDS)
            return None if finished.cancel() else finished.result()

    def _start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        context = copy_context()
        step = _Step(self)
        context.run(_current_step.set, step)
        task = asyncio.Task(step.run(work), loop=self, context=context)
        self._steps.add(task)
        task.add_done_callback(self._on_end, context=context)
        return task

    def _on_end(self, task: asyncio.Task[Any]) -> None:
        self._steps.remove(task)
        self.stop()

    @contextmanager
    def _sharing_lock(self) -> Iterator[None]:
        lock = step_lock()
        self.step_locks.append(lock)
        try:
            yield
        finally:
            with lock:
                self.step_locks.remove(lock)

    def clean_up(self) -> None:
        """Close asynchronous resources and generators, and cancel leftover tasks, but leave the loop open."""
        if self._thread is None:
            return
        thread, self._thread = self._thread, None
        with thread:
            thread.submit(self.run_until_complete, self._clean_up()).result()

    async def _clean_up(self) -> None:
        resources = [each for each in open_resources() if each.asynchronous]
        with ThreadPoolExecutor(1) as thread:
            await self.run_in_executor(thread, close_resources, resources)
        await _cancel({each for each in asyncio.all_tasks() if each is not asyncio.current_task()})
        await self.close_generators()


_loops: PerProcess[list[_Loop]] = PerProcess(list, list[list[_Loop]]().append)
"""This process's event loops.

A forked child never closes the loops that it inherits, since it shares their selectors with its parent.
"""


def run_on_shared_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a step in a copy of the current context, and block until it has ended."""
    sender = _current_step.get()
    running = asyncio._get_running_loop()
    if isinstance(running, _Loop):
        return running.run_inside(work, sender)
    if sender is not None and sender.loop.is_running() and (task := sender.loop.run_beside(work)):
        return task.result()

    loop = _take_loop()
    try:
        return loop.run_outermost(work)
    finally:
        if loop.is_idle:  # otherwise the test was interrupted, and its step keeps the loop
            if test_client() is None:
                loop.clean_up()
            loop.taken.release()


async def run_for_framework(work: Coroutine[Any, Any, T]) -> T:
    """Run a step that a framework, such as Django, awaits on an event loop of its choice.

    The step stays on that loop in an async test, and under `dida debug`. Otherwise it moves to the loop that all tests
    share.
    """
    if is_debugging():
        return await run_on_this_loop(work)
    is_made_for_this_call = len(asyncio.all_tasks()) == 1
    if is_made_for_this_call or isinstance(asyncio.get_running_loop(), _Loop):
        with ThreadPoolExecutor(1) as thread:
            return await asyncio.wrap_future(thread.submit(copy_context().run, run_on_shared_loop, work))
    return await run_on_this_loop(work)


async def run_on_this_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a step on the caller's event loop, then close the asynchronous resources, which cannot outlive that loop."""
    asyncio.get_running_loop().set_default_executor(step_executor())
    try:
        return await asyncio.create_task(work)
    finally:
        await asyncio.to_thread(close_resources, [each for each in open_resources() if each.asynchronous])


def clean_up_loops() -> None:
    """Clean up the tasks and resources that a test's steps have left on the idle event loops."""
    for loop in _loops.get():
        if loop.taken.acquire(blocking=False):
            loop.clean_up()
            loop.taken.release()


def _take_loop() -> _Loop:
    loops = _loops.get()
    for loop in loops:
        if loop.taken.acquire(blocking=False):
            return loop
    loop = _Loop()
    loop.taken.acquire()
    loops.append(loop)
    return loop


def _has_room_on_stack() -> bool:
    depth = sum(1 for _ in walk_stack(None))
    return depth < sys.getrecursionlimit() // 2


async def _cancel(tasks: set[asyncio.Task[Any]]) -> None:
    cancelled = [task for task in tasks if task.cancel()]
    if cancelled:
        await asyncio.wait(cancelled)


@atexit.register
def _close_loops() -> None:
    for loop in _loops.get():
        if not loop.is_running():
            loop.close()
