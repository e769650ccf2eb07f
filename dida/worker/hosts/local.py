"""The host that runs operators from the worker's own folder inside the worker process. Messages are method calls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from threading import get_ident
from typing import Any

from twisted.internet.defer import Deferred

from dida.process.deadlines import Deadlines
from dida.process.shortage import Lacking
from dida.protocols.monitor import tracing
from dida.worker.core.budget import Budget
from dida.worker.core.effects import StepFailed
from dida.worker.hosts.connection import Connection
from dida.worker.runner import messages as m
from dida.worker.runner.attempt import Attempt
from dida.worker.runner.code.loading import OperatorFolder
from dida.worker.runner.deferreds import run_on_reactor
from dida.worker.runner.failures import lacking
from dida.worker.runner.finding import operator_in
from dida.worker.runner.holdups import Holdups
from dida.worker.runner.imports import imports
from dida.worker.runner.lifetimes import ResourceLifetimes
from dida.worker.runner.loader import Loader
from dida.worker.runner.loops import BLOCKED_AFTER_SECONDS, Loop, loop_in_thread
from dida.worker.runner.policy import Operator
from dida.worker.runner.programs import watch_programs
from dida.worker.runner.threads import Threads, TimedOut

MAX_BLOCKED_LOOPS = 8
"""The maximum number of blocked asyncio loops that a worker tolerates. At this limit, it starts no new loop."""


class Loops:
    """Provides the asyncio loop for steps in the worker's own process.

    If a step blocks the loop, later steps get a new loop. This is needed because the worker's process, unlike a child
    process, cannot be replaced.
    """

    def __init__(self) -> None:
        self.blocked_after = BLOCKED_AFTER_SECONDS
        self.executor_threads = 0
        """The size of each loop's default executor, or 0 for asyncio's own."""
        self._loop: Loop | None = None
        self._blocked: list[Loop] = []

    @property
    def blocked(self) -> int:
        """The number of loops that steps are blocking."""
        if self._loop is not None and self._loop.delay > self.blocked_after:
            self._blocked.append(self._loop)
            self._loop = None
        return len(self._blocked)

    @property
    def watched(self) -> Loop | None:
        """The loop that new steps go to, if it has been started."""
        return self._loop

    def current(self) -> Loop:
        """Return the loop for the next step. Raises StepFailed."""
        for loop in [loop for loop in self._blocked if not (loop.running or loop.waiting)]:
            loop.stop()
            self._blocked.remove(loop)
        blocked = self.blocked
        if self._loop is None:
            if blocked >= MAX_BLOCKED_LOOPS:
                raise StepFailed(f"found {blocked} asyncio loops blocked: operators must not block their loop")
            self._loop = loop_in_thread(self.executor_threads)
        return self._loop

    def stop(self) -> None:
        """Let all loops end."""
        for loop in (*self._blocked, *filter(None, (self._loop,))):
            loop.stop()


class _DirectChannel:
    """An in-process channel that passes an attempt's messages to its `Connection` on the reactor's thread.

    Emitted items and progress are passed on directly, from any thread.
    """

    def __init__(self, reactor: Any, connection: Connection) -> None:
        self._reactor = reactor
        self._connection = connection
        self._reactor_thread = get_ident()

    def send(self, message: m.Message) -> None:
        if get_ident() == self._reactor_thread or isinstance(message, m.Emitted | m.Progress):
            self._connection.receive(message)
        else:
            self._reactor.callFromThread(self._connection.receive, message)

    def soon(self, flush: Callable[[], None]) -> None:
        flush()


def _close(result: Any, connection: Connection) -> Any:
    connection.close()
    return result


class LocalHost:
    """Executes attempts inside the worker process: in a thread, on the reactor or on an asyncio loop.

    `threads` runs the `def` steps. `tracer_provider` is the worker's, if it exports spans.
    """

    def __init__(self, reactor: Any, loader: Loader, threads: Threads, tracer_provider: Any = None) -> None:
        self.loops = Loops()
        self.resources = ResourceLifetimes()
        self.holdups: list[str] = []
        """Warnings about steps that block others, from the last `look_for_holdups`."""
        self._watch = Holdups()
        self._attempts: dict[Attempt, None] = {}
        self._reactor = reactor
        self._loader = loader
        self._threads = threads
        self._tracer_provider = tracer_provider
        self._deadlines = Deadlines(reactor)
        self._operators: dict[str, Operator] = {}
        self._checked: set[str] = set()
        """The operators whose files were already checked for changes during the current `moment` of `known`."""
        self._checked_moment: object = None
        watch_programs()

    def stop(self) -> None:
        """Close the resources, and let the loops end."""
        self.resources.stop()
        self.loops.stop()

    def look_for_holdups(self) -> None:
        """Check for steps that block others, and store the warnings in `holdups`.

        Call this regularly while steps run, and once more after the last step has finished.
        """
        self.holdups = self._watch.look(self._attempts, self.loops.watched, self._reactor.seconds())

    def _enter(self, attempt: Attempt) -> None:
        self._attempts[attempt] = None
        self.resources.enter(attempt)

    def _leave(self, attempt: Attempt) -> None:
        del self._attempts[attempt]
        self.resources.leave(attempt)

    def known(self, folder: OperatorFolder, name: str, moment: object) -> Operator | None:
        """Return a cached operator, or None if it is unknown or its files have changed.

        The files are checked only once for each value of `moment`.
        """
        if moment != self._checked_moment:
            self._checked_moment = moment
            self._checked.clear()
        operator = self._operators.get(name)
        if operator is not None and name not in self._checked:
            if folder.known(name) is not operator.target:
                del self._operators[name]
                return None
            self._checked.add(name)
        return operator

    async def find(self, folder: OperatorFolder, name: str, budget: Budget) -> Operator:
        """Return an operator of the folder. Raises StepFailed."""
        left = inf if budget.flexible else budget.left(self._reactor.seconds())
        target = folder.known(name) or await self._loader.find(name, left, folder)
        self.resources.look()
        operator = self._operators[name] = operator_in(folder, name, target, self._loader.timeout)
        return operator

    def execute(self, operator: Operator, connection: Connection) -> Awaitable[m.Done]:
        """Execute an attempt in this process, and return its `Done` message. Implements `Host`."""
        start = connection.open(0, lambda message: attempt.receive(message), "objects")
        channel = _DirectChannel(self._reactor, connection)
        attempt: Attempt = Attempt(start, channel, connection.printed, imports.copy())
        if start.meta.traceparent:
            attempt.variables.run(tracing.activate, start.meta.traceparent, lambda: self._tracer_provider)
        if operator.policy.asynchronous:
            return self._on_event_loop(attempt, operator, connection, channel)
        return self._in_thread(attempt, operator, connection)

    async def _in_thread(self, attempt: Attempt, operator: Operator, connection: Connection) -> m.Done:
        budget, threads = connection.budget, self._threads
        left = budget.granted
        call = partial(attempt.run, operator)
        if connection.is_exclusive:
            connection.is_running = partial(threads.is_running, call)
        self._enter(attempt)
        try:
            done: m.Done | TimedOut = await threads.run(call, connection.limit, left, budget)
        except Lacking as problem:
            raise lacking(problem.what) from None
        finally:
            self._leave(attempt)
        if not isinstance(done, TimedOut):
            connection.close()
            return done
        if done.begun:
            connection.ask_for_stack()
            raise connection.timed_out("; its thread can't be stopped and keeps running")
        raise connection.found_none_free("thread", left, threads.size, "--threads")

    async def _on_event_loop(
        self, attempt: Attempt, operator: Operator, connection: Connection, channel: m.Channel
    ) -> m.Done:
        self._enter(attempt)
        try:
            if operator.policy.loop:
                return await self._on_asyncio(attempt, operator, connection, channel)
            connection.storage.after_effects = None  # a result has had all its effects when it has been delivered
            work = connection.storage.begin(partial(run_on_reactor, attempt, operator))
            if work.called:
                connection.close()
                return await work
            if connection.is_exclusive:
                work.addBoth(_close, connection)
            return await self._done(connection, work)
        finally:
            self._leave(attempt)

    async def _on_asyncio(
        self, attempt: Attempt, operator: Operator, connection: Connection, channel: m.Channel
    ) -> m.Done:
        loop = self.loops.current()
        loop.start(attempt, operator, channel.send)
        try:
            return await self._done(connection, connection.done)
        finally:
            if connection.is_open:
                connection.give_up("cancelled")
                loop.probe()

    async def _done(self, connection: Connection, work: Deferred[m.Done]) -> m.Done:
        done: m.Done | TimedOut = await connection.within_timeout(self._deadlines, work)
        if isinstance(done, TimedOut):
            connection.ask_for_stack()
            raise connection.timed_out()
        connection.close()
        return done
