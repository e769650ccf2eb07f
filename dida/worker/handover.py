"""The handoff of a request to the worker of its next operator, which must acknowledge it.

A worker that refuses, can't be reached or does not reply in time is replaced: the scheduler names another one
(`reassign`). Without a scheduler the request goes to another worker of its route, at last to this one itself. Then
the scheduler is notified who has it (`adopt`): it may have named a worker when nobody waited for that any more.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from dida import errors
from dida.addresses import Address
from dida.chains.messages import HOP_TIMEOUT, TRANSIENT, Adopt, Execute, Reassign, why_not
from dida.chains.run_record import GRACE
from dida.client.operations import epoch_in
from dida.errors import BadRequest, DidaError, Unreachable
from dida.protocols.link_pool import ConnectionPool
from dida.protocols.links import Taker
from dida.wire.messages import Error, Ok, Reply
from dida.worker.reports import MAX_AGO, ReportQueue

ASK_TIMEOUT = 2.0
"""Time-out for a scheduler to name another worker, in seconds."""
PAUSE = 0.2
"""Pause before the workers that refused are asked again, in seconds."""


class NotHandedOn(Exception):
    """No worker has accepted the request."""


class Handoff:
    """The handoff of one worker, `me`. `begin` executes a request here, or raises."""

    def __init__(
        self, reactor: Any, me: str, pool: ConnectionPool, reports: ReportQueue, begin: Callable[[Execute], None]
    ) -> None:
        self.leaving = False
        """True if this worker ends as soon as it has finished its steps."""
        self.elsewhere = 0
        """Requests that another worker than the first choice has accepted."""
        self._reactor = reactor
        self._me = me
        self._pool = pool
        self._reports = reports
        self._begin = begin
        self._scheduler_answers = False

    def try_planned(self, request: Execute, then: Taker) -> None:
        """Hand the request to the worker that is planned, as it is nearly always; `then` is called with its reply."""
        to = request.assignment
        if to.worker != self._me:
            self._pool.send(to.host, to.port, request, HOP_TIMEOUT, then)
            return
        try:
            self._begin(request)
        except DidaError as problem:
            then(Error(problem.code, problem.words))
        else:
            then(Ok())

    async def send(self, scheduler: Address, request: Execute, came: Reply | DidaError | None, sent: float) -> None:
        """Return when a worker has accepted the request, or the run goes on without it. Raises NotHandedOn.

        `came`: the reply of the worker that is planned; None: it is this one, which lacks something, so that another
        one is asked first. `sent`: when that worker was asked.

        A worker that is leaving keeps no request that nobody accepts: the scheduler knows what was executed, and sends
        the next step itself once this worker is gone.
        """
        ends = self._reactor.seconds() + request.left
        avoid: list[str] = [self._me] if came is None else []
        sure = True  # no worker has begun the step in this epoch
        if came is None:
            other = await self._another(scheduler, request, avoid, sure)
            if other is None:
                return
            request = other
        while True:
            to = request.assignment
            if came is None:
                answer: Deferred[Reply | DidaError] = Deferred()
                sent = self._reactor.seconds()
                self.try_planned(replace(request, repeated=not sure), answer.callback)
                came = await answer
            reply, came = came, None
            if isinstance(reply, Ok):
                self.elsewhere += bool(avoid)
                if avoid or request.ask:  # a step that has ended there is in nobody's hand, as far as this worker knows
                    late = GRACE if "ended" in reply.object else 0.0
                    late += round(self._reactor.seconds() - sent, 3)  # the reply may have lain here during a pause
                    self._reports.tell(scheduler, Adopt(request=request, late=min(late, MAX_AGO)), request)
                return
            if isinstance(reply, DidaError):
                sure = sure and isinstance(reply, Unreachable)  # else it may have arrived
                refusal, why = reply.code, " ".join(reply.words)
            else:
                refusal, why = (reply.code, why_not(reply)) if isinstance(reply, Error) else ("", "refused")
            if refusal == errors.SUPERSEDED:
                return
            if refusal not in TRANSIENT or self._reactor.seconds() >= ends:
                raise NotHandedOn(f"{to.worker}: {why}")
            if to.worker in avoid:  # all were asked
                if self.leaving and self._scheduler_answers:
                    return
                avoid.clear()
                await deferLater(self._reactor, PAUSE)
            avoid.append(to.worker)
            left = max(0.0, ends - self._reactor.seconds())
            other = await self._another(scheduler, replace(request, left=left), avoid, sure)
            if other is None:
                return
            sure = sure or other.epoch != request.epoch
            request = other

    async def _another(self, scheduler: Address, request: Execute, avoid: list[str], sure: bool) -> Execute | None:
        """Return the request with another worker for its next step; None if the run goes on without it."""
        run, position, epoch = request.meta.run, request.next, request.epoch
        most = tuple(avoid[-100:])
        ask = Reassign(run=run, position=position, round=request.round, avoid=most, epoch=epoch, sure=sure)
        try:
            reply = await self._pool.ask(scheduler.host, scheduler.port, ask, ASK_TIMEOUT)
            if isinstance(reply, Error) and reply.code == errors.NO_SUCH_RUN:
                await self._pool.ask(scheduler.host, scheduler.port, Adopt(request=request), ASK_TIMEOUT)
                reply = await self._pool.ask(scheduler.host, scheduler.port, ask, ASK_TIMEOUT)
        except DidaError:
            self._scheduler_answers = False
            return self._by_the_route(request, avoid, sure)
        self._scheduler_answers = True
        if isinstance(reply, Error):
            return None if reply.code == errors.SUPERSEDED else self._by_the_route(request, avoid, sure)
        try:
            worker, host, port, attempt = reply.words
            named = epoch_in(reply.object)
            request = replace(request, epoch=named, ask=request.ask or named != request.epoch)
            return request.with_step(worker=worker, host=host, port=int(port), attempt=int(attempt))
        except (ValueError, BadRequest):
            return self._by_the_route(request, avoid, sure)

    def _by_the_route(self, request: Execute, avoid: list[str], sure: bool) -> Execute:
        """Return the request with another worker of the route, or with this one.

        Only if no worker can have begun the step: two executions of one epoch could both count, and an epoch that the
        scheduler does not know would let it take the outcome of the older one. Else the same worker is asked again,
        but only whether it has the step.
        """
        if not sure:
            return request
        attempt = request.assignment.attempt + 1
        wanted = request.assignment.operator
        for step in sorted(
            request.chain, key=lambda step: step.operator != wanted
        ):  # those that have it for certain first
            if step.worker not in avoid and step.worker != self._me:
                return request.with_step(worker=step.worker, host=step.host, port=step.port, attempt=attempt)
        return request.with_step(worker=self._me, attempt=attempt)
