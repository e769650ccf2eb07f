"""The lock that admits one thread at a time to a test's system.

A step runs while the thread that has started it holds the lock. The step's event loop is in another thread, and may
call the client too. So the threads that have the step's context take turns with a lock of the step instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from threading import RLock

from dida.base.step_variables import StepVariable
from dida.testing.lendable_loop import LendableLoop

RECHECK_SECONDS = 0.01
"""How often a waiting thread checks that it still waits for the right lock."""

_step_locks: StepVariable[tuple[RLock, ...]] = StepVariable("step_locks", ())
"""The locks of the steps that this context is inside, outermost first."""


class SystemLock:
    """A reentrant lock that its holder can lend to a step."""

    def __init__(self) -> None:
        self._own = RLock()
        self._lent: set[RLock] = set()

    def held(self) -> AbstractContextManager[None]:
        """Wait for the caller's turn."""
        return holding(self._for_caller)

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Admit the threads that get a copy of the current context. All others keep waiting."""
        lock = RLock()
        self._lent.add(lock)
        token = _step_locks.set((*_step_locks.get(), lock))
        try:
            yield
        finally:
            _step_locks.reset(token)
            with lock:
                self._lent.remove(lock)

    def _for_caller(self) -> RLock:
        for lock in (lock_of_loop(), *reversed(_step_locks.get())):
            if lock is not None and lock in self._lent:
                return lock
        return self._own


@contextmanager
def holding(choose: Callable[[], RLock]) -> Iterator[None]:
    """Hold the lock that `choose` returns. That may change during the wait, as steps begin and end."""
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
    """Return the lock of the innermost step on the running loop, if the caller is outside that step.

    The sender of that step holds the outer locks and waits for the loop, so the loop must not wait for those.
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
    """Return an executor whose threads belong to the current step, since `run_in_executor` copies no context."""
    return ThreadPoolExecutor(initializer=_step_locks.set, initargs=(_step_locks.get(),))
