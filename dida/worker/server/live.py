"""Sends the items that an attempt emits, and its `once` calls, to the leading scheduler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from threading import Lock
from typing import Any, TypeVar

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from dida import errors
from dida.errors import BadRequest, DidaError, Unavailable, plain
from dida.functions.live import RecordOnce
from dida.protocols.connections.link_pool import ConnectionPool
from dida.protocols.wire.chains import HOP_TIMEOUT, Execute
from dida.protocols.wire.live import NO_ROOM
from dida.protocols.wire.messages import Error, No, Reply, Request
from dida.worker.core.budget import Budget
from dida.worker.core.effects import StepFailed
from dida.worker.core.leader import KnownLeader
from dida.worker.core.outbox import Outbox

T = TypeVar("T")

LEADER_TIMEOUT = 10.0
"""How many seconds a finished step waits for its last items to be stored, before it checks whether to wait longer."""
BATCH_SECONDS = 0.1
"""How many seconds emitted items are collected after each message, since each message costs a commit.

There is no such delay while the step is waiting for its items to be stored.
"""
RETRY_INTERVAL = 0.1
REFUSALS = (errors.BAD_REQUEST, errors.LINE_TOO_LONG, errors.FORBIDDEN)


class LiveChannel:
    """Sends one attempt's emitted items and `once` calls to the leader.

    Any thread may call `emit`. The rest runs on the reactor.
    """

    def __init__(
        self, reactor: Any, pool: ConnectionPool, leader: KnownLeader, request: Execute, budget: Budget
    ) -> None:
        self._budget = budget
        self._reactor = reactor
        self._pool = pool
        self._leader = leader
        self._request = request
        self._outbox = Outbox(request)
        self._lock = Lock()
        self._due = False
        """True from an item's arrival until the outbox is empty again."""
        self._sender: Deferred[None] | None = None
        self._waiting: dict[Deferred[None], int] = {}
        """Deferreds that wait for items to be stored, each with the item count at which it fires."""
        self._lingering: Deferred[None] | None = None
        self._closed = False
        self._problem = ""

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Buffer an item, and have it sent soon. Once the channel is closed, the item is dropped."""
        with self._lock:
            if self._closed:
                return
            self._outbox.add(value, once)
            was_due, self._due = self._due, True
        if not was_due:
            self._reactor.callFromThread(self._start)

    def _start(self) -> None:
        if not self._closed:
            self._sender = Deferred.fromCoroutine(self._send())

    async def _send(self) -> None:
        try:
            while True:
                with self._lock:
                    if (message := self._outbox.message()) is None:
                        self._due = False
                        return
                if isinstance(await self._ask(message, float("inf")), No):
                    break  # a later attempt has taken over
                with self._lock:
                    pause = self._outbox.on_stored(message)
                self._release()
                await deferLater(self._reactor, pause)
                if not self._waiting:
                    self._lingering = deferLater(self._reactor, BATCH_SECONDS)
                    await self._lingering.addErrback(self._hurried)
        except DidaError as problem:
            self._problem = plain(problem)
        except CancelledError:
            return
        self._closed = True
        self._release()

    def _hurried(self, cancelled: Failure) -> Failure | None:
        return cancelled if self._closed else None

    def _release(self) -> None:
        for waiting, count in list(self._waiting.items()):
            if (self._closed or self._outbox.stored >= count) and self._waiting.pop(waiting, None) is not None:
                waiting.callback(None)

    async def _ask(self, request: Request, ends: float) -> Reply:
        """Send a request to the leader, and retry until the reply is `ok` or `no`. Return that reply.

        Raises BadRequest if the leader rejects the request. Raises Unavailable when the deadline `ends` is reached.
        """
        while True:
            to = self._leader.address_of(self._request)
            try:
                reply = await self._pool.ask(to.host, to.port, request, HOP_TIMEOUT)
            except DidaError as problem:
                reply = Error(problem.code, problem.words)
            if not isinstance(reply, Error):
                return reply
            if reply.code in REFUSALS:
                raise BadRequest(*reply.words)
            if self._reactor.seconds() + RETRY_INTERVAL >= ends:
                raise Unavailable(*reply.words, object=reply.object)
            await deferLater(self._reactor, RETRY_INTERVAL)

    async def _stored(self, seconds: float) -> None:
        """Return when all items so far are stored. Raises Unavailable and BadRequest."""
        if self._outbox.stored < self._outbox.emitted and not self._closed:
            waiting: Deferred[None] = Deferred(self._waiting.__delitem__)
            self._waiting[waiting] = self._outbox.emitted
            waiting.addTimeout(seconds, self._reactor, _too_late)
            if self._lingering is not None:
                self._lingering.cancel()
            await waiting
        if self._problem:
            raise BadRequest(self._problem)

    async def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Send a step's `once` call to the leader. Return the first value recorded under the call's name, if any.

        It first waits until the emitted items that are still buffered have been stored.
        """
        return await self._outlast_outage(partial(self._once, call, seconds))

    async def _outlast_outage(self, work: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await work()
            except Unavailable as problem:
                if problem.object == NO_ROOM or self._closed or not self._budget.may_wait(self._reactor.seconds()):
                    raise
            await deferLater(self._reactor, RETRY_INTERVAL)

    async def _once(self, call: RecordOnce, seconds: float) -> str | None:
        ends = self._reactor.seconds() + seconds
        await self._stored(seconds)
        if isinstance(reply := await self._ask(self._outbox.once(call), ends), No):
            raise DidaError(errors.SUPERSEDED, "the run has ended, or another attempt has taken over this step")
        value: str | None = reply.object.get("value")
        return value

    async def finish(self) -> None:
        """Wait until the attempt's last items are stored. Raises StepFailed."""
        if not (self._outbox.emitted or self._problem):
            return
        try:
            with self._budget.waiting("the leader", self._reactor.seconds):
                await self._outlast_outage(partial(self._stored, LEADER_TIMEOUT))
        except DidaError as problem:
            self._closed = True
            raise StepFailed(f"was executed, but what it has emitted cannot be stored: {plain(problem)}") from None

    def close(self) -> None:
        """Send nothing more."""
        self._closed = True
        if self._sender is not None:
            self._sender.cancel()


def _too_late(result: object, seconds: float) -> None:
    raise Unavailable(f"no scheduler was leading for {seconds:g} s")
