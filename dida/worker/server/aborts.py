"""Calls the `@dida.on_abort` hooks for attempts that were abandoned or lost.

The hooks are for attempts whose middleware never saw an error.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from dida.worker.core.effects import StepFailed
from dida.worker.hosts.connection import Connection
from dida.worker.hosts.process import STUCK_AFTER

MAX_PENDING = 10_000
"""The most attempts that wait for their hooks to be called. Further ones are only logged."""

_log = Logger()


class Aborts:
    """Schedules the `on_abort` hooks for a worker's interrupted attempts.

    `call_hooks` runs an attempt's hooks in a healthy runner. `on_idle` is called after each attempt is dealt with.
    """

    def __init__(
        self, reactor: Any, call_hooks: Callable[[Connection], Awaitable[None]], on_idle: Callable[[], None]
    ) -> None:
        self._on_idle = on_idle
        self._reactor = reactor
        self._call_hooks = call_hooks
        self._timers: dict[Connection, IDelayedCall] = {}
        self._calls: dict[Connection, Deferred[None]] = {}
        self._is_stopped = False

    @property
    def pending(self) -> int:
        """The number of attempts for which hooks may still be called, or are running."""
        return len(self._timers) + len(self._calls)

    def watch(self, connection: Connection) -> None:
        """Schedule the abort hooks for an attempt that was given up or lost.

        If it is still running, it first gets a moment to fail by itself, which makes the hooks unnecessary. Nothing is
        scheduled after `stop`, or while MAX_PENDING other attempts are pending.
        """
        if self._is_stopped:
            return
        if self.pending >= MAX_PENDING:
            self._log_failure(connection, "too many other attempts are waiting for them")
            return
        self._timers[connection] = self._reactor.callLater(STUCK_AFTER * connection.is_open, self._decide, connection)
        connection.on_close = lambda: self._timers[connection].reset(0)

    def stop(self) -> None:
        """Call no further hooks."""
        self._is_stopped = True
        for connection, timer in self._timers.items():
            connection.on_close = None
            timer.cancel()
        self._timers.clear()
        for call in list(self._calls.values()):
            call.cancel()

    def _decide(self, connection: Connection) -> None:
        connection.on_close = None
        del self._timers[connection]
        if connection.is_heard:
            self._on_idle()
            return
        connection.tell_aborted()
        call = self._calls[connection] = Deferred.fromCoroutine(self._call(connection))
        call.addBoth(self._called, connection)

    async def _call(self, connection: Connection) -> None:
        try:
            await self._call_hooks(connection)
        except StepFailed as problem:
            self._log_failure(connection, f"the call {problem}")
        except CancelledError:
            return

    def _called(self, result: Any, connection: Connection) -> Any:
        del self._calls[connection]
        self._on_idle()
        return result

    def _log_failure(self, connection: Connection, why: str) -> None:
        run, operator = connection.request.place[0], connection.request.assignment.operator
        text = "run {run}: the on_abort functions for {operator} have not finished: {why}"
        _log.warn(text, run=run, operator=operator, why=why)
