"""Runs the attempts of `async def` operators on one shared asyncio loop.

A step that fails cancels the tasks that it was awaiting, unless they are shielded or shared. The other tasks that steps
have started are cancelled only once no step is running. A library may have started one for its first caller, and other
steps may depend on it by then.
"""

from __future__ import annotations

import asyncio
import selectors
import traceback
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from threading import Thread
from typing import Any
from weakref import WeakSet

from zope.interface import implementer

from dida.errors import DidaError
from dida.functions.storage import AsyncStorage
from dida.interfaces import IStorage
from dida.process.clock import monotonic
from dida.process.shortage import lack_of
from dida.protocols.wire.messages import Request
from dida.worker.core.effects import StepFailed
from dida.worker.runner import messages as m
from dida.worker.runner import programs
from dida.worker.runner.attempt import Attempt
from dida.worker.runner.awaited_tasks import StepTask, cancel_awaited, cancel_step, forget_waits, watch_gather
from dida.worker.runner.executor import Caller, SharedExecutor, current_caller
from dida.worker.runner.failures import lacking
from dida.worker.runner.policy import Operator
from dida.worker.runner.storage import StorageCalls
from dida.worker.runner.unpatched import DefaultSelector

BLOCKED_AFTER_SECONDS = 1.0
"""A loop counts as blocked if it takes longer than this many seconds to process a step's cancellation."""
SETTLE_ITERATIONS = 8
"""How many loop iterations a step's tasks get to react to one storage result."""

_in_step: ContextVar[bool] = ContextVar("in_step", default=False)
"""True in the context of a step on the loop. It is False for a `dida.resource`, whose asyncio tasks outlive steps."""


def _call_soon(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *arguments: object) -> None:
    with suppress(RuntimeError):  # the loop has been closed
        loop.call_soon_threadsafe(call, *arguments)


@implementer(IStorage)
class AsyncioCalls(StorageCalls, AsyncStorage):
    """The storage of a step on an asyncio loop. Each call returns a future."""

    task: asyncio.Task[Any]
    """The step's main task."""

    def call(self, request: Request) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = self.task.get_loop().create_future()
        try:
            number = self._ask(request, partial(self._resolve, future, request))
        except DidaError as problem:
            if not self._ignores_its_end:
                future.set_exception(problem)
        else:
            future.add_done_callback(lambda future: self._abandon(number))
        return future

    def _resolve(self, future: asyncio.Future[Any], request: Request, result: m.Result) -> None:
        if future.done():
            return
        try:
            future.set_result(self._value(request, result))
        except BaseException as problem:  # noqa: BLE001 - it is raised where the future is awaited
            future.set_exception(problem)
            if self.is_closed:
                future.exception()  # asyncio would log it if nobody awaits it

    def on_result(self, result: m.Result) -> None:
        """Deliver a storage result through the loop, so that a step never sees it before it yields to the loop."""
        _call_soon(self.task.get_loop(), super().on_result, result)

    def after_effects(self, then: Callable[[], None], rounds: int = SETTLE_ITERATIONS) -> None:
        if rounds:
            _call_soon(self.task.get_loop(), self.after_effects, then, rounds - 1)
        else:
            then()

    def interrupt(self) -> None:
        super().interrupt()
        _call_soon(self.task.get_loop(), self._cancel)

    def _cancel(self) -> None:
        if not self.has_returned:  # a step that blocks the loop ends before its cancellation arrives
            cancel_step(self.task)


async def run_in_this_task(attempt: Attempt, operator: Operator) -> m.Done:
    """Execute an attempt in the current asyncio task.

    The task must already be running in the attempt's `contextvars` context, `attempt.variables`.
    """
    task = asyncio.current_task()
    assert task is not None
    storage = attempt.new_storage(AsyncioCalls)
    storage.task = attempt.programs.main_task = task
    return await attempt.run_async(operator, storage)


def _new_event_loop() -> asyncio.AbstractEventLoop:
    if selectors.DefaultSelector is DefaultSelector:
        return asyncio.new_event_loop()
    return asyncio.SelectorEventLoop(DefaultSelector())  # gevent's selector works only in the thread that has made it


class Loop:
    """An asyncio loop and the steps on it. Its owner runs it with `start_thread` or `run_until`."""

    def __init__(self) -> None:
        watch_gather()
        self.asyncio = _new_event_loop()
        self.asyncio.set_task_factory(self._new_task)
        self.running = 0
        """The number of steps on the loop, including cancelled ones that have not finished."""
        self.waiting: dict[Attempt, Operator] = {}
        """The attempts that the loop has not begun yet. Whoever removes one must run or decline it."""
        self.longest_delay = 0.0
        """The longest time that the loop has taken to answer a `probe`, in seconds. `excuse` reduces it."""
        self._probed_at: float | None = None
        self._excused = 0.0
        self._leftovers: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._is_stopped = False

    def start(self, attempt: Attempt, operator: Operator, on_done: Callable[[m.Done], object]) -> None:
        """Schedule an attempt on the loop. Any thread may call this; `on_done` is called in the loop's thread."""
        self.waiting[attempt] = operator
        _call_soon(self.asyncio, self._begin, attempt, on_done)

    def _begin(self, attempt: Attempt, on_done: Callable[[m.Done], object]) -> None:
        if (operator := self.waiting.pop(attempt, None)) is None:
            return

        async def main() -> None:
            task.remove_done_callback(never_ran)
            _in_step.set(True)
            caller = Caller(attempt.start.name)
            current_caller.set(caller)
            attempt.waited_for_threads = caller.waited
            done = await run_in_this_task(attempt, operator)
            if isinstance(done.outcome, m.Failed):
                cancel_awaited(task)
            forget_waits(task)
            self._finish(done, on_done)

        def never_ran(task: object) -> None:
            self._finish(attempt.fail(StepFailed("was not executed: another step has cancelled its task")), on_done)

        self.running += 1
        task = asyncio.Task(main(), loop=self.asyncio, context=attempt.variables)
        task.add_done_callback(never_ran)

    def _finish(self, done: m.Done, on_done: Callable[[m.Done], object]) -> None:
        self.running -= 1
        if self._leftovers and not (self.running or self.waiting):
            for task in list(self._leftovers):
                task.cancel()
        on_done(done)

    def _new_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        if not _in_step.get():
            return asyncio.Task(coroutine, loop=loop, **options)
        if options.get("context") is None:
            options["context"] = copy_context()
            options["context"].run(programs.current.set, None)
        task = StepTask(coroutine, loop=loop, **options)
        self._leftovers.add(task)
        return task

    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedule a call on the loop, from any thread. Do nothing if the loop is closed."""
        _call_soon(self.asyncio, call)

    def probe(self) -> None:
        """Begin to measure how long the loop takes to react. Call this when one of its steps is cancelled."""
        if self._probed_at is None:
            self._excused = 0.0
            self._probed_at = monotonic()
            _call_soon(self.asyncio, self._answer_probe)

    def _answer_probe(self) -> None:
        self.longest_delay = max(self.longest_delay, self.delay)
        self._probed_at = None

    def excuse(self, seconds: float) -> None:
        """Subtract `seconds` from the loop's measured delays, because the whole process had no CPU for that long."""
        self.longest_delay = max(0.0, self.longest_delay - seconds)
        if (since := self._probed_at) is not None:
            self._excused = min(self._excused + seconds, monotonic() - since)

    @property
    def delay(self) -> float:
        """How many seconds the loop has left the current `probe` unanswered, or 0. `excuse` reduces it."""
        since = self._probed_at
        return 0.0 if since is None else monotonic() - since - self._excused

    def wait(self, work: Coroutine[Any, Any, Any]) -> object:
        """Run a coroutine on the loop from another thread, and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self.asyncio).result()

    def run_until(self, condition: Callable[[], object]) -> None:
        """Run the loop in this thread. Call `wake` whenever the condition may have become true."""
        while not condition():
            try:
                self.asyncio.run_forever()
            except BaseException:  # noqa: BLE001 - a task of a step has raised SystemExit or KeyboardInterrupt
                traceback.print_exc()

    def wake(self) -> None:
        """Make `run_until` check its condition again. Any thread may call this."""
        _call_soon(self.asyncio, self.asyncio.stop)

    def start_thread(self, executor_threads: int = 0) -> None:
        """Run the loop in a new thread until `stop`. If `executor_threads` is 0, asyncio's default size applies."""
        self.asyncio.set_default_executor(SharedExecutor(executor_threads) if executor_threads else SharedExecutor())
        Thread(target=self._work, name="asyncio", daemon=True).start()

    def _work(self) -> None:
        asyncio.set_event_loop(self.asyncio)
        self.run_until(lambda: self._is_stopped)
        self.asyncio.close()

    def stop(self) -> None:
        """Let the loop's thread end."""
        self._is_stopped = True
        self.wake()


def loop_in_thread(executor_threads: int = 0) -> Loop:
    """Return a new loop that runs in a thread of its own. Raises StepFailed."""
    try:
        loop = Loop()
        loop.start_thread(executor_threads)
    except (OSError, MemoryError, RuntimeError) as problem:
        raise lacking(lack_of(problem) or "the resources to start an asyncio loop") from None
    return loop
