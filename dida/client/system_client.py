"""The client of a whole system on Twisted: that of `dida.aio`, whose calls return Deferreds.

from dida.client import connect_system

d = await connect_system(reactor, "localhost:2000")
run = await d.run("23", ["AddOperator"])
print((await run.result(timeout=10)).output)
"""

from __future__ import annotations

import uuid
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import deferLater

from dida.addresses import Address
from dida.client.awaited import Client
from dida.client.conversation import Ask, Call, Conversation
from dida.client.operations import Pause
from dida.errors import DidaError
from dida.protocols.clock import steady
from dida.protocols.links import ReconnectingClient
from dida.wire.messages import DEFAULT_DEADLINE, Auth, Reply

T = TypeVar("T")


class Connections:
    """The connections of one client."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._links: dict[Address, ReconnectingClient] = {}

    def drive(self, call: Call[T]) -> Deferred[T]:
        """Carry out a call of a conversation."""
        return Deferred.fromCoroutine(self._result(call))

    async def _result(self, call: Call[T]) -> T:
        given: Any = None
        problem: DidaError | None = None
        try:
            while True:
                try:
                    step = call.throw(problem) if problem is not None else call.send(given)
                except StopIteration as end:
                    result: T = end.value
                    return result
                given = problem = None
                if isinstance(step, Pause):
                    await deferLater(self._reactor, step.seconds)
                    continue
                try:
                    given = await self._ask(step)
                except DidaError as caught:
                    problem = caught
        finally:
            call.close()

    async def _ask(self, step: Ask) -> Reply:
        if not step.token:
            return await self._link(step.address).ask(step.request, step.timeout)
        # a token counts for the whole connection, so nobody else may use it
        link = ReconnectingClient(self._reactor, step.address.host, step.address.port, greeting=Auth(step.token))
        try:
            return await link.ask(step.request, step.timeout)
        finally:
            link.stop()

    def _link(self, address: Address) -> ReconnectingClient:
        link = self._links.get(address)
        if link is None:
            link = self._links[address] = ReconnectingClient(self._reactor, address.host, address.port)
        return link

    async def close(self) -> None:
        """Close all connections."""
        links, self._links = self._links, {}
        await DeferredList([link.stop() for link in links.values()])


async def connect_system(reactor: Any, *urls: str, deadline: float = DEFAULT_DEADLINE) -> Client:
    """Connect to a system; the URL of any of its nodes is enough. `deadline`: time-out for one call, in seconds.

    Raises unavailable if no node replies.
    """
    talk = Conversation(urls, uuid.uuid4().hex[:16], steady(reactor).seconds, deadline)
    connections = Connections(reactor)
    try:
        await connections.drive(talk.find())
    except BaseException:
        await connections.close()
        raise
    return Client(talk, connections.drive, connections.close)
