"""Interrupts `async def` operators that block the reactor, which would stall their whole worker.

A *piece* is the code that such an operator runs between two awaits. A timer checks whether the same piece is running as
at the last check. If so it raises `Blocked` there: in the code of the operator or of a library that it has called, but
never inside DIDA or Twisted, which other steps need too.
"""

from __future__ import annotations

import atexit
import signal
from collections.abc import Callable, Coroutine, Generator
from types import FrameType, coroutine
from typing import Any, TypeVar

from dida.worker.runner.code.packages import PREFIX

CHECK_INTERVAL_SECONDS = 1.5
"""The seconds between two timer checks. Code that has not reached an await between two checks is interrupted."""
RECHECK_INTERVAL_SECONDS = 0.01
"""The seconds until the next check when a blocking operator is in code that is unsafe to interrupt."""
UNINTERRUPTIBLE_PACKAGES = ("dida", "twisted")

_T = TypeVar("_T")


class Blocked(BaseException):
    """Raised inside an operator that blocks the reactor, or inside a flow whose turn takes too long.

    It is a BaseException, so that `except Exception` cannot swallow it.
    """


class Interrupts:
    """A SIGALRM watchdog for operators that block the reactor.

    Use it only on the main thread, which runs the reactor.
    """

    def __init__(self) -> None:
        self._pieces = 0
        self._running = 0
        """The serial number of the running piece (the code between two awaits), or 0 if none is running."""
        self._seen = 0

    @coroutine
    def execute(self, begin: Callable[[], Coroutine[Any, Any, _T]]) -> Generator[Any, Any, _T]:
        """Run an operator's coroutine, and interrupt it if it blocks for too long.

        `begin` creates the coroutine, and can be interrupted in the same way.
        """
        work = self._piece(begin)
        go_on: Callable[[Any], Any] = work.send
        given: Any = None
        while True:
            try:
                awaited = self._piece(go_on, given)
            except StopIteration as end:
                result: _T = end.value
                return result
            try:
                given = yield awaited
                go_on = work.send
            except BaseException as problem:  # noqa: BLE001 - all of them are for the operator
                go_on, given = work.throw, problem

    def _piece(self, call: Callable[..., Any], *arguments: Any) -> Any:
        before = self._running
        self._pieces += 1
        self._running = self._pieces
        if not signal.getitimer(signal.ITIMER_REAL)[0]:  # it has run out, or an operator has used it
            signal.signal(signal.SIGALRM, self._look)
            signal.setitimer(signal.ITIMER_REAL, CHECK_INTERVAL_SECONDS)
        try:
            return call(*arguments)
        finally:
            self._running = before

    def _look(self, number: int, frame: FrameType | None) -> None:
        if not self._running:
            return
        signal.setitimer(
            signal.ITIMER_REAL, CHECK_INTERVAL_SECONDS
        )  # from now on: this look is late if the process was paused
        if self._seen != self._running:
            self._seen = self._running
        elif self._is_safe_to_interrupt(frame):
            raise Blocked("blocked the event loop: await slow calls, or use a plain `def`")
        else:
            signal.setitimer(signal.ITIMER_REAL, RECHECK_INTERVAL_SECONDS)

    @staticmethod
    def _is_safe_to_interrupt(frame: FrameType | None) -> bool:
        """Return True if the operator can be interrupted safely at `frame`.

        It is unsafe while the operator is inside a call to DIDA or Twisted.
        """
        names = []
        while frame is not None and frame.f_code is not Interrupts._piece.__code__:
            names.append(frame.f_globals.get("__name__", ""))
            frame = frame.f_back
        shared = any(
            name.partition(".")[0] in UNINTERRUPTIBLE_PACKAGES and not name.startswith(PREFIX) for name in names[:-1]
        )
        return bool(names) and not shared

    def stop(self) -> None:
        """Cancel the timer. It restarts when an operator next runs."""
        signal.setitimer(signal.ITIMER_REAL, 0)


interrupts = Interrupts()
if hasattr(signal, "setitimer"):
    atexit.register(interrupts.stop)  # Python drops its handlers as it ends: the signal would kill the process then
