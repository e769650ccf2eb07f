"""What the connections of one listening port share: their deadlines, limits and metrics."""

from __future__ import annotations

import typing
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any

from twisted.internet.interfaces import (
    IDelayedCall,
    IReactorTime,
)
from twisted.internet.protocol import Factory
from twisted.logger import Logger

from dida.base.metrics import Durations, Metric, gauge
from dida.process.deadlines import Deadlines
from dida.process.shortage import lack_of_descriptors
from dida.protocols.access.protection import gate_of
from dida.protocols.access.refusal_log import LOG_INTERVAL, Refusals
from dida.protocols.connections.reply_queues import ReplyQueues
from dida.protocols.connections.socket_options import has_ended
from dida.protocols.node_commands import Answer, NodeCommands
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import (
    Error,
    Ok,
    Reply,
    Request,
    verb_of,
)

CLOSE_POLL_INTERVAL = 0.5
"""The seconds between two checks of whether a client has closed a connection whose reading is paused."""

_log = Logger()


class Connection(typing.Protocol):
    """What a port needs of a connection."""

    transport: Any

    def on_end(self) -> None:
        """Take note that the client has closed its side."""


C = typing.TypeVar("C", bound=Connection)


class ListeningPort(Factory, typing.Generic[C], ABC):
    """Tracks the connections of one listening port, and counts their replies for the metrics."""

    noisy = False

    def __init__(self, node: NodeCommands, clock: IReactorTime, max_line: int = grammar.MAX_LINE) -> None:
        self.gate = gate_of(clock)
        self.node = node
        self.clock = clock
        self.max_line = max_line
        self.connections: set[C] = set()
        self.deadlines = Deadlines(clock)
        """The deadlines of unanswered requests."""
        self.commands: dict[type[Request], Callable[..., Answer]] = {}
        self.unsent: ReplyQueues[C] = ReplyQueues(max_line)
        """The replies for which the connections' transports have no room yet."""
        self.stopped: dict[C, None] = {}
        """The connections whose reading is paused. They are polled, since the reactor would not notice their close."""
        self.crowd: set[C] = set()
        """The connections that have used up their time slice and still have lines to serve.

        Together they get only one slice at a time.
        """
        self._replies: dict[tuple[type[Request], str], int] = {}
        self._waits: dict[type[Request], Durations] = {}
        """A latency histogram for each type of request, counting only replies that were not immediate."""
        self._looking: IDelayedCall | None = None
        self._lack_logged = float("-inf")
        self.refusals = Refusals(clock)
        self.scrapes: Factory | None = None
        """The HTTP factory that takes over connections which ask for `/metrics`, or None if this port serves none."""

    def count(self, kind: type[Request], reply: Reply, since: float | None = None) -> None:
        """Count a reply for the metrics. If it was not immediate, `since` is the time when its request arrived."""
        code = "ok" if type(reply) is Ok else reply.code if type(reply) is Error else "no"
        self._replies[kind, code] = self._replies.get((kind, code), 0) + 1
        if since is not None:
            if kind not in self._waits:
                self._waits[kind] = Durations()
            self._waits[kind].add(self.clock.seconds() - since)

    def metrics(self) -> Iterator[Metric]:
        """Return the metrics of the port, and those of the node."""
        fast = self.node.fast_counts()
        replies = {(verb_of(kind), code): number for (kind, code), number in self._replies.items()}
        for verb, number in fast.items():
            replies[verb, "ok"] = replies.get((verb, "ok"), 0) + number
        yield Metric(
            "requests_total",
            "Replies by verb and code.",
            [({"verb": verb, "code": code}, number) for (verb, code), number in sorted(replies.items())],
            counter=True,
        )
        durations = []
        waits = {verb_of(kind): waited for kind, waited in self._waits.items()}
        for verb in sorted({verb for verb, _ in replies}):
            waited = waits.get(verb, Durations())
            at_once = sum(number for (each, _), number in replies.items() if each == verb) - sum(waited.counts)
            durations.append(({"verb": verb}, waited.with_short(at_once)))
        yield Metric("request_duration_seconds", "Time from a request to its reply.", durations)
        yield gauge("connections", "Open connections.", len(self.connections))
        yield from self.node.metrics()

    def look_after(self, connection: C) -> None:
        """Poll a paused connection until it resumes, to notice if the client closes it."""
        self.stopped[connection] = None
        if self._looking is None:
            self._looking = self.clock.callLater(CLOSE_POLL_INTERVAL, self._look)

    def _look(self) -> None:
        self._looking = None
        for connection in list(self.stopped):
            if has_ended(connection.transport):
                connection.on_end()
            self.look_after(connection)

    def forget(self, connection: C) -> None:
        """Forget a connection that is lost."""
        self.connections.discard(connection)
        self.crowd.discard(connection)
        self.unsent.discard(connection)
        self.stopped.pop(connection, None)
        if self._looking is not None and not self.connections:
            self._looking.cancel()
            self._looking = None

    def buildProtocol(self, addr: object) -> Any:
        """Return a protocol for a new connection, or None to refuse it if the process is low on file descriptors."""
        if lack := lack_of_descriptors():
            now = self.clock.seconds()
            if now >= self._lack_logged + LOG_INTERVAL:
                self._lack_logged = now
                _log.warn(
                    "no more {what}: further connections are refused ({n} are open)", what=lack, n=len(self.connections)
                )
            return None
        return self.new_connection()

    @abstractmethod
    def new_connection(self) -> C:
        """Return the protocol for a connection that has been accepted."""
