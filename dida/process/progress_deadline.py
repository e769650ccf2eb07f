"""Deadlines that tell a slow process from a stuck one.

A process makes progress while it, or a process that it has started, gains CPU time or waits for a core or the disk.
A process that sleeps, waits for a lock or a socket, or has been stopped makes none. An endless loop looks like
progress, so every deadline also has an outer bound.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime

MAX_EXTENSION_FACTOR = 20
"""By default, a deadline is extended to at most this multiple of its usual length."""

IDLE_SHARE = 0.01
"""The fraction of a CPU core that a process may use and still count as making no progress.

Even a process that only waits uses some CPU for its timers.
"""


class Activity(NamedTuple):
    """The CPU time of a process, usually with its descendants, and whether any of them is runnable.

    `runnable` means running, or waiting for a core or the disk. It is measured only on Linux.
    """

    cpu_seconds: float = 0.0
    runnable: bool = False


def activity(pid: int | None, *, children: bool = True) -> Activity:
    """Return the activity of a process and its descendants. A process that is gone or hidden has none."""
    cpu_seconds, runnable = 0.0, False
    if not pid:
        return Activity()
    with suppress(OSError):  # descriptors have run out
        import psutil  # most deadlines are cancelled before they look

        processes = []
        with suppress(psutil.Error):
            processes.append(psutil.Process(pid))
            if children:
                processes += processes[0].children(recursive=True)
        for process in processes:
            with suppress(psutil.Error):
                times = process.cpu_times()
                cpu_seconds += times.user + times.system
                if children:
                    cpu_seconds += times.children_user + times.children_system
                if sys.platform == "linux":  # elsewhere, psutil calls a sleeping process running too
                    runnable |= process.status() in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)
    return Activity(cpu_seconds, runnable)


class ProgressDeadline:
    """A deadline that is extended while a process is making progress.

    Without progress it passes after `seconds`. It passes after `limit` in any case, unless `seconds` is longer.

    `look` returns the process's activity, as in `lambda: activity(pid)`. It is called every `seconds / 2`, so a wait
    that ends early costs nothing. From the second call on, the deadline passes if there was no progress since the
    previous call.
    """

    def __init__(self, look: Callable[[], Activity], seconds: float, now: float, limit: float | None = None) -> None:
        self._look = look
        self._interval = seconds / 2
        self._end = now + max(seconds, MAX_EXTENSION_FACTOR * seconds if limit is None else limit)
        self._last: tuple[float, Activity] | None = None
        self._passed = False
        self.due = now + self._interval
        """When `passed` should be called next. Calling it earlier does no harm."""
        self.exhausted = False
        """True if the deadline passed at its upper limit, although the process was still making progress."""

    def passed(self, now: float) -> bool:
        """Return True if the deadline has passed.

        Call this repeatedly. `now` must come from the same clock as the constructor's `now`.
        """
        if self._passed or now < self.due:
            return self._passed
        seen = self._look()
        if self._last is not None:
            then, before = self._last
            gained = seen.cpu_seconds - before.cpu_seconds
            self._passed = not seen.runnable and gained <= IDLE_SHARE * (now - then)
        if not self._passed and now >= self._end:
            self._passed = self.exhausted = True
        self._last = (now, seen)
        self.due = min(now + self._interval, self._end)
        return self._passed


class ProgressTimer:
    """Calls `call` when a `ProgressDeadline` passes. It stands in for the delayed call of `clock.callLater`."""

    def __init__(
        self,
        clock: IReactorTime,
        look: Callable[[], Activity],
        seconds: float,
        call: Callable[[], object],
        limit: float | None = None,
    ) -> None:
        self._clock = clock
        self._call = call
        self.deadline = ProgressDeadline(look, seconds, clock.seconds(), limit)
        self._set_timer()

    def active(self) -> bool:
        """Return True if the call is still pending."""
        return self._timer.active()

    def cancel(self) -> None:
        """Cancel the call. Does nothing if it has been made or was cancelled before."""
        if self._timer.active():
            self._timer.cancel()

    def _set_timer(self) -> None:
        self._timer = self._clock.callLater(max(0.0, self.deadline.due - self._clock.seconds()), self._check)

    def _check(self) -> None:
        if self.deadline.passed(max(self._clock.seconds(), self.deadline.due)):
            self._call()
        else:
            self._set_timer()
