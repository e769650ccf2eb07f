"""The runs for which one attempt is waiting, whether it blocks on them or keeps asking for their state."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice
from math import inf

from dida.protocols.wire.chains import MAX_AWAITED, RunWait

MAX_WAITS = 100_000
MAX_ID = 128
MAX_POLLED = 1000
POLL_MARGIN = 2.0
"""A step stops counting as polling a run after twice its last interval, plus this many seconds."""


class AwaitedRuns:
    """Each request for an outcome has a number. One look at a run is no wait, but a second one is."""

    def __init__(self) -> None:
        self._last_timed = ""
        self._open: dict[int, RunWait] = {}
        self._timeout = (inf, -inf)
        """The beginning and the end of the latest wait with a timeout. To ask for the same run again extends none."""
        self._asked_at: dict[str, float] = {}
        self._polled_until: dict[str, float] = {}

    def begin(self, number: int, runs: Iterable[str], timeout: float | None, now: float) -> None:
        """Note a request, or replace what is known about it."""
        names = tuple(run for run in islice(runs, MAX_AWAITED) if len(run) <= MAX_ID and run.isprintable())
        self.end(number)
        if timeout != 0 and len(self._open) < MAX_WAITS:
            self._open[number] = RunWait(names, is_bounded=timeout is not None)

        if timeout and names and names[0] != self._last_timed:
            self._timeout = now, now + timeout
            self._last_timed = names[0]
        for run in names:
            self._polled_until.pop(run, None)
            if run in self._asked_at:
                interval = now - self._asked_at.pop(run)
                self._polled_until[run] = now + 2 * interval + POLL_MARGIN
            self._asked_at[run] = now
        while len(self._asked_at) > MAX_POLLED:
            oldest = next(iter(self._asked_at))
            del self._asked_at[oldest]
            self._polled_until.pop(oldest, None)

    def end(self, number: int) -> None:
        """Note that a request has returned."""
        self._open.pop(number, None)

    @property
    def is_blocked(self) -> bool:
        """True if a request is waiting, as opposed to polls."""
        return bool(self._open)

    def will_time_out(self, now: float, began_before: float) -> bool:
        """Return True if the attempt is within a timeout that it has given before that time."""
        began, ends = self._timeout
        return began < began_before and now < ends and all(wait.is_bounded for wait in self._open.values())

    def current(self, now: float) -> RunWait | None:
        """Return the oldest runs on which the attempt blocks, or else those that it has polled last."""
        waits = list(islice(self._open.values(), MAX_AWAITED))
        blocking = dict.fromkeys(chain.from_iterable(wait.runs for wait in waits))
        if blocking:
            return RunWait(tuple(blocking)[:MAX_AWAITED], all(wait.is_bounded for wait in waits))

        polled = (run for run, until in reversed(self._polled_until.items()) if now < until)
        runs = tuple(sorted(islice(polled, MAX_AWAITED)))
        return RunWait(runs, is_bounded=True) if runs or waits else None
