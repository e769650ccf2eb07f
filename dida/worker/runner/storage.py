"""The storage that an attempt gives to its operator. Each call is a message to the worker, which has the connections.

There is one subclass of `StorageCalls` for each way in which an operator can wait. The one for threads is here, and
those for event loops are in `dida.worker.runner.loops` and `dida.worker.runner.deferreds`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from itertools import count
from queue import Empty
from typing import Any

from zope.interface import implementer

from dida.client.storage.verbs import decode_result, encode_call
from dida.errors import TIMED_OUT, DidaError, Unavailable
from dida.functions.storage import Storage
from dida.interfaces import IStorage
from dida.protocols.wire.grammar import MAX_LINE
from dida.protocols.wire.messages import Request
from dida.worker.runner import messages as m
from dida.worker.runner.unpatched import RLock, SimpleQueue

REPLY_MARGIN_SECONDS = 2.0
"""How many seconds past a storage call's deadline a thread waits before it checks if a reply can still come."""
MAX_LATE_CALLS = 100
"""How many storage calls an async step may still make after it has ended.

Each of these fails with an error. Any further call never returns.
"""
ENDED = "the step has ended: its storage is closed"


class StorageCalls:
    """The storage calls of one attempt that are in flight."""

    def __init__(self, start: m.Start, send: Callable[[m.Message], None]) -> None:
        self.deadline = start.deadline
        self.is_closed = False
        self.has_returned = False
        """True if the operator has ended after an interruption, so that only its middleware is still running."""
        self._id = start.id
        self._send = send
        self._is_direct = start.transport == "objects"
        self._one_at_a_time = RLock() if start.transport == "bounded lines" else None
        self._numbers = count()
        self._waiting: dict[int, Callable[[m.Result], object]] = {}
        self._late_calls = 0

    @property
    def unanswered(self) -> int:
        """The number of calls whose results the operator has not been given."""
        return len(self._waiting)

    def on_result(self, result: m.Result) -> None:
        """Deliver a storage result to the call that waits for it, if any."""
        if take := self._waiting.pop(result.number, None):
            take(result)

    def after_effects(self, then: Callable[[], None]) -> None:
        """Call `then` once the operator has had a chance to react to the results delivered so far.

        This class calls it at once. The subclass for asyncio first waits a fixed number of loop iterations.
        """
        then()

    def interrupt(self) -> None:
        """Refuse further calls, and cancel the operator if that is possible. Any thread may call this."""
        self.is_closed = True

    def close(self) -> None:
        """Refuse further calls, and fail the pending ones.

        A thread or asyncio task that outlives the step may still be waiting for a pending call.
        """
        self.is_closed = True
        for number in list(self._waiting):
            self.on_result(m.Result(self._id, number, error=Unavailable(ENDED)))

    def _ask(self, request: Request, take: Callable[[m.Result], object]) -> int:
        """Send a call, whose result goes to `take`, and return its number. Raises DidaError."""
        if self.is_closed:
            self._late_calls += 1
            raise Unavailable(ENDED)
        longest = MAX_LINE if self._one_at_a_time else m.MAX_LINE // 2  # the worker applies its own --max-line
        sent = request if self._is_direct else encode_call(request, longest)
        number = next(self._numbers)
        self._waiting[number] = take
        self._send(m.Call(self._id, number, sent))
        return number

    def _abandon(self, number: int) -> None:
        if self._waiting.pop(number, None) is not None:
            self._send(m.Abandon(self._id, number))

    def _value(self, request: Request, result: m.Result) -> Any:
        """Return the value of a call, or raise its error."""
        if result.error is not None:
            raise result.error if isinstance(result.error, BaseException) else DidaError(*result.error)
        return result.value if self._is_direct else decode_result(request, result.value)

    @property
    def _ignores_its_end(self) -> bool:
        return self._late_calls > MAX_LATE_CALLS


@implementer(IStorage)
class BlockingCalls(StorageCalls, Storage):
    """The storage of a `def` step. Any of its threads may use it."""

    def __init__(self, start: m.Start, send: Callable[[m.Message], None]) -> None:
        super().__init__(start, send)
        self._pid = os.getpid()

    def interrupt(self) -> None:
        self.close()  # a thread that waits for an absent storage would count as stuck

    def call(self, request: Request) -> Any:
        if self._one_at_a_time is None:
            return self._call(request)
        with self._one_at_a_time:  # the worker would fail a step whose threads have too many calls in flight
            return self._call(request)

    def _call(self, request: Request) -> Any:
        results: SimpleQueue[m.Result] = SimpleQueue()
        number = self._ask(request, results.put)
        try:
            return self._value(request, self._wait(results))
        finally:
            self._abandon(number)  # a signal handler may have raised

    def _wait(self, results: SimpleQueue[m.Result]) -> m.Result:
        """Block until the worker answers a storage call. The worker enforces the timeout.

        Time out here only if no answer can come, because the step has ended or this is a forked child.
        """
        while True:
            try:
                return results.get(timeout=self.deadline + REPLY_MARGIN_SECONDS)
            except Empty:
                if self.is_closed or os.getpid() != self._pid:
                    raise DidaError(TIMED_OUT, f"no reply within {self.deadline + REPLY_MARGIN_SECONDS:g} s") from None
