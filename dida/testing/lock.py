"""The lock that admits one thread at a time to a test's in-process system.

A step runs while the thread that started it holds the lock. The step's event loop is in another thread, and may call
the client too. So the threads that share the step's context use a separate lock, which belongs to the step.

A thread that the step has merely started may use that lock only once the step waits, or after `ADMIT_AFTER_SECONDS`.
Otherwise it would run other tasks, and advance time, in the middle of a step that does not need it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from threading import RLock, Thread, get_ident
from traceback import walk_stack

from dida.base.step_variables import StepVariable
from dida.process.clock import monotonic
from dida.testing.lendable_loop import LendableLoop
from dida.worker.runner.stacks import current_frames

RECHECK_SECONDS = 0.01
"""How often a waiting thread checks that it still waits for the right lock."""
ADMIT_AFTER_SECONDS = 2.0
"""The longest time that a thread started by a step is denied the step's lock.

The thread normally gets access once the step is seen to block. But a step that polls for the thread's result may never
be seen blocking.
"""
_WAITS = frozenset({"Condition.wait", "Thread.join"})
_NOT_WAITS = frozenset({"Thread.start", "InTest._run_on_asyncio"})
"""Functions that do not count when checking whether a step is waiting for another thread.

They block the step's thread, although the step's own code is not waiting for anything.
"""

_step_locks: StepVariable[tuple[RLock, ...]] = StepVariable("step_locks", ())
"""The locks of the steps that this context is inside, outermost first."""


class _Step:
    """Decides when the threads started by a running step may use that step's lock."""

    def __init__(self) -> None:
        self._thread = get_ident()
        self._admit_at: float | None = None
        self._is_open = False

    def admits_threads(self) -> bool:
        """Return True if the threads that the step has started may use the step's lock.

        This becomes true once the step is seen to block, and at the latest `ADMIT_AFTER_SECONDS` after the first call
        of this method.
        """
        if self._admit_at is None:
            self._admit_at = monotonic() + ADMIT_AFTER_SECONDS
        if not self._is_open and (monotonic() >= self._admit_at or self._is_waiting()):
            self._is_open = True
        return self._is_open

    def _is_waiting(self) -> bool:
        innermost = current_frames().get(self._thread)
        if innermost is None or innermost.f_globals.get("__name__") != Thread.__module__:
            return False
        calls = {frame.f_code.co_qualname for frame, _ in walk_stack(innermost)}
        return bool(calls & _WAITS) and calls.isdisjoint(_NOT_WAITS)


class SystemLock:
    """The reentrant lock that guards a test's in-process system.

    While the holder runs a step, that step's threads can use the system under a separate lock (see `lent`).
    """

    def __init__(self) -> None:
        self._own = RLock()
        self._lent: dict[RLock, _Step] = {}

    def held(self) -> AbstractContextManager[None]:
        """Return a context manager that holds the right lock for the caller: its step's, or else the system's."""
        return holding(self._for_caller)

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Give a step its own lock during the block.

        Threads with a copy of the current context use that lock, and so does other code on the step's event loop.
        Threads that the step starts use it once `_Step.admits_threads` allows. Unrelated threads keep waiting for the
        system's.
        """
        lock = RLock()
        self._lent[lock] = _Step()
        token = _step_locks.set((*_step_locks.get(), lock))
        try:
            yield
        finally:
            _step_locks.reset(token)
            with lock:
                del self._lent[lock]

    def _for_caller(self) -> RLock:
        for lock in (lock_of_loop(), *reversed(_step_locks.get_own())):
            if lock is not None and lock in self._lent:
                return lock

        for inherited in reversed(_step_locks.get()):
            if step := self._lent.get(inherited):
                return inherited if step.admits_threads() else self._own
        return self._own


@contextmanager
def holding(choose: Callable[[], RLock]) -> Iterator[None]:
    """Hold the lock that `choose` returns, during the block.

    `choose` is called repeatedly while waiting, since the right lock changes when a step begins or ends.
    """
    while True:
        lock = choose()
        if not lock.acquire(timeout=RECHECK_SECONDS):
            continue
        try:
            if lock is choose():
                yield
                return
        finally:
            lock.release()


def lock_of_loop() -> RLock | None:
    """Return the lock of the innermost step on the running event loop.

    Return None if there is no such step, or if the caller is part of it.

    Other code on the loop must use this lock to avoid a deadlock. Whoever submitted the step holds the outer locks, and
    is waiting for the loop.
    """
    loop = asyncio._get_running_loop()
    if not isinstance(loop, LendableLoop):
        return None
    innermost = loop.step_locks[-1:]
    if not innermost or innermost[0] in _step_locks.get():
        return None
    return innermost[0]


def step_lock() -> RLock:
    """Return the lock of the current step, or a new one if the step runs without a system."""
    locks = _step_locks.get()
    return locks[-1] if locks else RLock()


def step_executor() -> ThreadPoolExecutor:
    """Return an executor whose threads use the current step's lock.

    Ordinary executor threads would not, because `run_in_executor` does not copy context variables.
    """
    return ThreadPoolExecutor(initializer=_step_locks.set, initargs=(_step_locks.get(),))
