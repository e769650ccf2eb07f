"""Tracks the attempts that were cancelled or have timed out, but whose code is still running.

It does so only for runs that count against a limit (`DurableStep.exclusive`). Such a run stays open, and so keeps its
slot and its keys, until that code has stopped. After a timeout, the worker holds back the retry or the report. After a
cancellation, the leader repeats `CancelStep` until no worker answers that the code is running.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from attrs import frozen
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger

from dida.protocols.wire.chains import MAX_LINGER_SECONDS, Execute

LOOK_INTERVAL = 0.05
"""Seconds between two checks of whether the code has stopped."""

_log = Logger()


@frozen(eq=False)
class _Abandoned:
    step: str
    run: str
    is_running: Callable[[], bool]
    counts_until: float


class Lingering:
    """The abandoned attempts that still count against a limit."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._attempts: list[_Abandoned] = []
        self._steps: set[str] = set()
        self._timer: IDelayedCall | None = None

    def add(self, request: Execute, is_running: Callable[[], bool]) -> None:
        """Watch an abandoned attempt until `is_running` returns False, for at most `MAX_LINGER_SECONDS`."""
        if not is_running():
            return
        until = self._reactor.seconds() + MAX_LINGER_SECONDS
        self._attempts.append(_Abandoned(request.meta.run, request.place[0], is_running, until))
        self._steps.add(request.meta.run)
        if self._timer is None:
            self._timer = self._reactor.callLater(LOOK_INTERVAL, self._look)

    def has(self, step: str) -> bool:
        """Return True if an abandoned attempt at the step with this id is still running."""
        return step in self._steps

    async def wait(self, step: str) -> None:
        """Wait until no abandoned attempt at the step with this id is running."""
        while self.has(step):
            await deferLater(self._reactor, LOOK_INTERVAL)

    def stop(self) -> None:
        """Stop checking the attempts."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        running = [each for each in self._attempts if each.is_running()]
        self._attempts = []
        for attempt in running:
            if self._reactor.seconds() < attempt.counts_until:
                self._attempts.append(attempt)
                continue
            _log.warn(
                "run {run}: its code is still running {seconds:g} s after it was told to stop, and no longer counts"
                ' against a limit: give its task isolation="pool"',
                run=attempt.run,
                seconds=MAX_LINGER_SECONDS,
            )

        self._steps = {each.step for each in self._attempts}
        self._timer = self._reactor.callLater(LOOK_INTERVAL, self._look) if self._attempts else None
