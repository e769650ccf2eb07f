"""Executes a step in a test's own process, with the worker's real `Attempt` and `Connection`.

Time is virtual here, so a step never times out.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from math import inf
from threading import RLock
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from dida.client.connections.driver import is_debugging
from dida.functions.large import may_block
from dida.functions.link import on_task_error
from dida.functions.sql_step import after_commit, receipt_suffix
from dida.testing.lock import holding, lock_of_loop, step_lock
from dida.testing.loops import run_on_shared_loop, run_on_this_loop
from dida.testing.memory import MemoryClient
from dida.testing.post_mortem import step_errors
from dida.worker.hosts.connection import Connection
from dida.worker.runner import messages as m
from dida.worker.runner.attempt import Attempt
from dida.worker.runner.deferreds import run_on_reactor
from dida.worker.runner.loops import run_in_this_task
from dida.worker.runner.policy import Operator

STEP_FAILURES = (Exception, SystemExit, GeneratorExit, BaseExceptionGroup, asyncio.CancelledError)
"""The exceptions that fail a step. Any other, such as KeyboardInterrupt or that of `pytest.fail`, ends the test."""


class InTest:
    """Executes one attempt at a step inside a test, and acts as that attempt's message channel."""

    def __init__(self, operator: Operator, client: MemoryClient) -> None:
        self.error: BaseException | None = None
        """The exception by which the attempt has failed, with its traceback."""
        self.origin: BaseException | None = None
        """The task's original exception. It differs from `error` if the task's framework has converted it."""
        self.after_call: Callable[[m.Call], BaseException | None] = lambda call: None
        """A hook called after each storage call. If it returns an exception, that call and all later ones raise it."""
        self.after_sql_commit: Callable[[], BaseException | None] = lambda: None
        """A hook called after an SQL step commits. To simulate a crash, it returns an exception.

        The commit and all later storage calls then raise that exception.
        """
        self.receipt_suffix = ""
        self._operator = operator
        self._client = client
        # Django runs a nested step on this step's loop, which therefore must not wait for a client call.
        self._lock = RLock() if operator.hooks.run_in_test else step_lock()
        self._replies: deque[m.Message] = deque()
        self._death: BaseException | None = None
        self._on_reply: Callable[[], None] = self._deliver

    async def execute(self, connection: Connection) -> m.Done:
        """Run the attempt to its end, and return its final message. See `dida.worker.hosts.connection.Host`."""
        start = replace(connection.open(0, self._replies.append, "objects"), timeout=inf)
        variables = copy_context()
        variables.run(may_block.set, True)
        variables.run(on_task_error.set, self._keep_origin)
        variables.run(after_commit.set, self._on_sql_commit)
        variables.run(receipt_suffix.set, self.receipt_suffix)
        self._connection = connection
        self._attempt = Attempt(start, self, connection.printed, variables, self._keep_error)
        if not self._operator.policy.asynchronous:
            done = self._attempt.run(self._operator)
        elif self._operator.policy.loop:
            done = self._run_on_asyncio()
        else:
            done = await self._run_with_deferreds()
        if self.error is not None and self.error is not self._death and not isinstance(self.error, STEP_FAILURES):
            raise self.error
        connection.receive(done)
        return done

    def _on_sql_commit(self) -> None:
        self._death = self._death or self.after_sql_commit()
        if self._death is not None:
            raise self._death

    def _keep_error(self, error: BaseException) -> None:
        self.error = error
        if self.origin is None:
            self._keep_origin(error)

    def _keep_origin(self, error: BaseException) -> None:
        self.origin = error
        step_errors.add(error)

    # --- the channel ------------------------------------------------------------------------------

    def send(self, message: m.Message) -> None:
        """Handle a message from the attempt synchronously. Other threads that send a message wait meanwhile."""
        with holding(lambda: lock_of_loop() or self._lock):
            if self._death is None:
                copy_context().run(self._receive, message)
            if isinstance(message, m.Call):
                self._death = self._death or self.after_call(message)
                if self._death is not None:
                    self._replies.clear()
                    self._replies.append(m.Result(message.id, message.number, error=self._death))
            self._on_reply()

    def _receive(self, message: m.Message) -> None:
        may_block.set(True)
        self._connection.receive(message)
        self._client.reactor.run()

    def soon(self, flush: Callable[[], None]) -> None:
        """Call `flush` at once, since messages are not batched in tests."""
        flush()

    def _deliver(self) -> None:
        while self._replies:
            self._attempt.receive(self._replies.popleft())

    # --- asynchronous steps -----------------------------------------------------------------------

    def _run_on_asyncio(self) -> m.Done:
        """Run an asyncio step to completion, even if this thread already runs a loop.

        A framework's `run_in_test` hook may supply its own way to wait for the step.
        """
        run = self._operator.hooks.run_in_test
        variables = self._attempt.variables
        work = run_in_this_task(self._attempt, self._operator)
        done: m.Done
        if run is not None and asyncio._get_running_loop() is None:
            done = variables.run(run, work)
        elif is_debugging():  # Ctrl-C only reaches the main thread
            done = variables.run(asyncio.run, run_on_this_loop(work))
        else:
            done = variables.run(run_on_shared_loop, work)
        return done

    async def _run_with_deferreds(self) -> m.Done:
        """Run a step that awaits Deferreds.

        The results of its storage calls are delivered only while the step is suspended, so a missing `await` is
        noticed.
        """
        outcome: list[m.Done] = []
        news: Deferred[None] = Deferred()
        is_waiting = False

        def wake() -> None:
            nonlocal is_waiting
            if is_waiting:
                is_waiting = False
                reactor: Any = sys.modules["twisted.internet.reactor"]
                reactor.callLater(0, news.callback, None)

        self._connection.storage.after_effects = None
        self._on_reply = wake
        work = run_on_reactor(self._attempt, self._operator, _unwatched)
        work.addCallback(outcome.append).addCallback(lambda result: wake())
        while not outcome:
            if self._replies:
                self._attempt.receive(self._replies.popleft())
            else:  # the step awaits something that only a running reactor can bring
                news, is_waiting = Deferred(), True
                try:
                    await news
                finally:
                    is_waiting = False
        return outcome[0]


def _unwatched(begin: Callable[[], Coroutine[Any, Any, m.Done]]) -> Coroutine[Any, Any, m.Done]:
    return begin()
