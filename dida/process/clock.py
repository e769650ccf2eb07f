"""The two clocks of a process: a steady (monotonic) one for timers, and the time of day for dates and timestamps.

Twisted's reactors use the time of day: when an administrator or NTP sets it forward, every wait ends at once; when it
is set back, every wait gets longer.
"""

from __future__ import annotations

import time
from datetime import UTC, date, datetime
from functools import partial
from typing import Any, TypeVar

_MONOTONIC_CLOCK_ID: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""The id of the monotonic system clock, preferably one that also counts while the machine is suspended.

Otherwise a storage node could wake up and use a lease that expired during the suspension.
"""
_Reactor = TypeVar("_Reactor")


def steady(reactor: _Reactor) -> _Reactor:
    """Switch a Twisted reactor to the monotonic clock, and return it. A fake, such as `task.Clock`, is left unchanged.

    The reactor's time continues from its present value, so pending calls and earlier timestamps stay valid. This may be
    called repeatedly, before or after the reactor has started.
    """
    from twisted.internet.base import ReactorBase  # clients without Twisted use the other functions

    if isinstance(reactor, ReactorBase) and "seconds" not in vars(reactor):
        read = time.monotonic if _MONOTONIC_CLOCK_ID is None else partial(time.clock_gettime, _MONOTONIC_CLOCK_ID)
        ahead = reactor.seconds() - read()

        def seconds() -> float:
            return read() + ahead

        patched: Any = reactor
        patched.seconds = seconds
        for call in patched.getDelayedCalls():
            call.seconds = seconds
    return reactor


def monotonic() -> float:
    """Return the seconds on the steady clock, for a process that has no reactor yet."""
    return time.monotonic() if _MONOTONIC_CLOCK_ID is None else time.clock_gettime(_MONOTONIC_CLOCK_ID)


def cpu_time() -> float:
    """Return the CPU seconds that this process has used."""
    return time.process_time()


def until_multiple(interval: float, now: float) -> float:
    """Return the seconds until the next multiple of `interval`. Timers that are set this way share their wake-ups."""
    return interval - now % interval


def sleep(seconds: float) -> None:
    """Block for `seconds`. This is for a process that has no reactor yet."""
    time.sleep(seconds)


def time_of_day() -> float:
    """Return the Unix time, for times that are shown, stored or shared between machines. It jumps if
    the clock is set.
    """
    return time.time()  # noqa: TID251 - the one place


def utc() -> datetime:
    """Return the current date and time in UTC, for checking expiry dates."""
    return datetime.fromtimestamp(time_of_day(), UTC)


def unix_time(moment: str | date) -> float:
    """Convert a date, a datetime or an ISO string to Unix time. The default time zone is this machine's.

    A time before 1970 gives 0. Raises ValueError.
    """
    parsed = datetime.fromisoformat(moment if isinstance(moment, str) else moment.isoformat())
    return max(0.0, parsed.timestamp())


def local_time(seconds: float) -> str:
    """Format a Unix time in this machine's time zone, such as `12:00:02`."""
    return datetime.fromtimestamp(seconds, UTC).astimezone().strftime("%H:%M:%S")
