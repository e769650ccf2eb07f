"""The lock that admits one thread at a time to a test's system.

A step runs while the thread that has started it holds the lock. The step's event loop is in another thread, and may
call the client too. So the threads that have the step's context take turns with a lock of the step instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from threading import RLock

_step_locks: ContextVar[tuple[RLock, ...]] = ContextVar("step_locks", default=())
"""The locks of the steps that this context is inside, outermost first."""


class SystemLock:
    """A reentrant lock that its holder can lend to a step."""

    def __init__(self) -> None:
        self._own = RLock()
        self._lent: set[RLock] = set()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Wait for the caller's turn."""
        while True:
            lock = self._for_caller()
            with lock:
                if lock is self._for_caller():  # the caller's step may have ended meanwhile
                    yield
                    return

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
        return next((lock for lock in reversed(_step_locks.get()) if lock in self._lent), self._own)


def step_lock() -> RLock:
    """Return the lock of the current step, or a new one if the step runs without a system."""
    locks = _step_locks.get()
    return locks[-1] if locks else RLock()


def step_executor() -> ThreadPoolExecutor:
    """Return an executor whose threads belong to the current step, since `run_in_executor` copies no context."""
    return ThreadPoolExecutor(initializer=_step_locks.set, initargs=(_step_locks.get(),))
