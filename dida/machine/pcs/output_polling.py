"""Decides how often the PCS (process creation service) reads the output of its nodes.

It reads often while they start or print, and rarely otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.interfaces import IDelayedCall

from dida.process.clock import until_multiple

BUSY_INTERVAL = 0.05
"""The seconds between two reads while more output is expected."""
BUSY_PERIOD_SECONDS = 1.0
"""How long reading stays frequent after a node's last output."""
IDLE_INTERVAL = 1.0
CONSOLE_INTERVAL = 0.25
"""The seconds between two reads of idle nodes if their output goes to a console, where somebody may be watching."""


class OutputPolling:
    """A timer that calls `read` repeatedly. When `read` returns True, the calls become more frequent for a while."""

    def __init__(self, reactor: Any, read: Callable[[], bool], has_console: bool) -> None:
        self._reactor = reactor
        self._read = read
        self._idle_interval = CONSOLE_INTERVAL if has_console else IDLE_INTERVAL
        self._busy_until = 0.0
        self._timer: IDelayedCall | None = None

    def start(self) -> None:
        """Schedule the next read."""
        now = self._reactor.seconds()
        delay = BUSY_INTERVAL if now < self._busy_until else until_multiple(self._idle_interval, now)
        self._timer = self._reactor.callLater(delay, self._poll)

    def stop(self) -> None:
        """Cancel the next read."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def expect_output(self) -> None:
        """Read often for a while."""
        now = self._reactor.seconds()
        self._busy_until = now + BUSY_PERIOD_SECONDS
        if self._timer is not None and self._timer.getTime() > now + BUSY_INTERVAL:
            self._timer.reset(BUSY_INTERVAL)

    def _poll(self) -> None:
        self.start()
        if self._read():
            self.expect_output()
