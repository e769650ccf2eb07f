"""The line protocol on a transport, the client side; the server side is `dida.protocols.line_server`.

`LineClient` keeps many tagged requests in flight on one connection, with one timer for all. `ReconnectingClient` keeps
a LineClient connected to one node. Every request ends, with the reply or with a DidaError.

LineClient has its own heap of deadlines, not a `dida.process.deadlines.Deadlines`: its table of requests in flight
already tells which deadlines count, so a reply cancels nothing and never touches the timer. With Deadlines a request
and its reply cost 8.2 µs in memory instead of 6.3 µs, and one timer of the reactor more.

The module is a little long because both classes decide together when a request is sent again and when it fails.
"""

from __future__ import annotations

import heapq
import sys
import typing
from collections.abc import Callable
from typing import Any, cast

from msgspec import Raw
from twisted.internet.defer import CancelledError, Deferred, DeferredList, fail, succeed
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.interfaces import IDelayedCall, IReactorTime, IStreamClientEndpoint
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from dida import errors
from dida.base.addresses import Address
from dida.base.permissions import Permission
from dida.errors import DidaError, SpeaksHttp, Unavailable, Unreachable
from dida.process.clock import steady
from dida.protocols.access.refusers import Refusers
from dida.protocols.connections.direct_writes import Writer
from dida.protocols.connections.endpoints import ClientService
from dida.protocols.connections.socket_options import tune
from dida.protocols.connections.tls import auth_for, close, endpoint, mine
from dida.protocols.partitions.barrier import Barrier, HeldBytes
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import (
    MAX_REQUESTS_PER_LINE,
    PORT_IS_CLOSED,
    Auth,
    Error,
    Ok,
    Reply,
    Request,
    Several,
    expect_ok,
    form_of,
)

MAX_WAITING = 100_000
"""The most requests that may await replies on one connection. Further requests fail at once."""
CONNECT_TIMEOUT = 3.0
"""Time-out for one attempt to connect, in seconds."""
ATTEMPT_DELAY = 0.005
"""The seconds between connection attempts to the different IP addresses of one host name.

A refused connection is also reported later because of this delay.
"""
CLOSE_TIMEOUT = 1.0
"""The seconds that a peer has to receive the last bytes, before a closing connection is aborted."""
RETIRED_CHECK_INTERVAL = 1.0
"""The seconds between two checks of whether a replaced connection has become idle, and can be closed."""
MAX_UNBATCHED_REQUESTS = 2
"""With at most this many requests in flight, a request or reply is written at once instead of being batched.

That does not apply to the requests that can share a line, such as steps and reports, unless they are urgent.
"""
MAX_BATCH_BYTES = 2**16
"""The maximum total size, in bytes, of the requests that are sent together as one batch (`Several`)."""
VERB_AND_TAG_BYTES = 40
"""The bytes allowed for the tag and the verb that precede the JSON object in a line."""
RETRY_DELAYS = (0.001, 0.05, 0.2, 0.5, 1.0)
"""Pauses before the attempts to connect again, in seconds; the last one repeats."""

_log = Logger()


Taker = Callable[[Reply | DidaError], None]
"""A callback that gets the reply to a request, or the DidaError that explains why there is none."""


class LineClientListener:
    """Notified of the changes of a `LineClient`; each method does nothing unless overridden."""

    def on_made(self, client: LineClient) -> None:
        """The connection is open."""

    def on_lost(self, client: LineClient) -> None:
        """The connection is closed; the requests in flight fail after this call."""

    def on_timeout(self, client: LineClient) -> None:
        """Requests have got no reply in time."""

    def on_served(self, client: LineClient) -> None:
        """The connection's first reply has come, and is not `forbidden`."""

    def on_forbidden(self, client: LineClient, error: Error) -> None:
        """The peer has refused a request or the whole connection."""


class LineClient(Protocol):
    """The client side of one connection. Many requests may be in flight; replies come in any order."""

    def __init__(
        self,
        clock: IReactorTime,
        listener: LineClientListener,
        max_line: int = grammar.LONGEST_LINE,
        max_sent: int = 0,
    ) -> None:
        """Create the protocol. `max_sent` is the longest line that the peer accepts, in bytes.

        A `max_sent` of 0 means that the limit is unknown. Requests are then never combined into batches (`Several`).
        """
        self.clock = clock
        self.heard_at = float("-inf")
        """When the peer last sent anything."""
        self._max_sent = max_sent
        self._max_shared = min(MAX_BATCH_BYTES, max_sent // 2)
        self._sharing: list[tuple[str, bytes]] = []
        """The verbs and encoded objects of the unsent requests that will be batched into one line."""
        self._sharing_bytes = 0
        self._sharing_until = 0.0
        self._listener = listener
        self._buffer = grammar.LineBuffer(max_line)
        self._waiting: dict[int, Taker] = {}
        self._deadlines: list[tuple[float, int]] = []
        self._timer: IDelayedCall | None = None
        self._timer_at = 0.0
        self._last_tag = 0
        self._output: list[bytes] = []
        self._flush_call: IDelayedCall | None = None
        self._cut: IDelayedCall | None = None
        self._open = False
        self._is_new = True
        self._refusal: DidaError | None = None
        """The error for pending requests if the peer has refused this connection, for example because it needs TLS."""

    def connectionMade(self) -> None:
        self._open = True
        tune(self.transport)
        self._socket_writer = Writer(self.transport)
        self._writer: Writer | HeldBytes = self._socket_writer
        self._listener.on_made(self)

    def ask(self, request: Request, timeout: float) -> Deferred[Reply]:
        """Send a request, and return a Deferred of its reply.

        It fails with Unreachable if the request was not sent, Unavailable if the connection breaks, `timed-out` after
        `timeout` seconds, and `line-too-long` if the request exceeds the peer's limit. If the peer refuses the whole
        connection, it fails with the error for that, such as `forbidden`.
        """
        answer: Deferred[Reply] = Deferred()
        self.send(request, timeout, lambda came: _fire(answer, came))
        return answer

    def send(self, request: Request, timeout: float, take: Taker) -> int:
        """Send `request`, and call `take` once with the outcome. Return its tag, or 0 if it has failed at once."""
        if not self._open:
            take(Unreachable("the connection is closed"))
            return 0
        if len(self._waiting) >= MAX_WAITING:
            take(Unreachable("too many requests wait for this node's replies"))
            return 0
        until = self.clock.seconds() + timeout
        try:
            form = form_of(type(request))
            if self._max_shared and form.permission is Permission.NODE and not form.words:
                self._share(form.verb, self._checked(grammar.encode_object(request)), until)
            else:
                self._end_line()
                self._output.append(self._checked(grammar.encode(request, str(self._last_tag + 1))))
        except DidaError as problem:
            take(problem)
            return 0
        number = self._last_tag = self._last_tag + 1
        self._waiting[number] = take
        self._add_deadline(until, number)
        is_first = len(self._output) + len(self._sharing) == 1
        if is_first and len(self._waiting) <= MAX_UNBATCHED_REQUESTS and (request.is_urgent or not self._sharing):
            self._flush()  # few others are to be expected
        elif self._flush_call is None:
            self._flush_call = self.clock.callLater(0, self._flush)
        return number

    def _checked(self, text: bytes) -> bytes:
        """Return `text`, or raise `line-too-long` if it exceeds the peer's limit.

        The peer would close the connection, which would fail every request in flight.
        """
        if self._max_sent and len(text) + VERB_AND_TAG_BYTES > self._max_sent:
            why = f"{len(text)} bytes, over the line length limit ({self._max_sent}): return less, or raise --max-line"
            raise DidaError(errors.LINE_TOO_LONG, why)
        return text

    def close(self) -> None:
        """Send the buffered requests and close the connection. Abort it if the peer does not receive them in time."""
        if self._open and self._cut is None:
            if self._flush_call is not None:
                self._flush_call.cancel()
                self._flush()
            transport = cast(Any, self.transport)
            close(transport)
            self._cut = self.clock.callLater(CLOSE_TIMEOUT, transport.abortConnection)

    @property
    def is_idle(self) -> bool:
        """True if no request is waiting for its reply."""
        return not self._waiting

    def count_unfinished_bytes(self) -> int:
        """Return how many bytes have arrived of a reply that is not complete yet."""
        return len(self._buffer.unfinished)

    def flush(self) -> None:
        """Write the buffered requests now, instead of in the next reactor iteration."""
        self._end_line()
        if self._output:
            output, self._output = self._output, []
            output.append(b"")
            self._writer.write(b"\r\n".join(output))

    def _flush(self) -> None:
        self._flush_call = None
        self.flush()

    # --- cuts -----------------------------------------------------------------------------------

    @property
    def is_held(self) -> bool:
        """True while a simulated network partition blocks this connection."""
        return self._writer is not self._socket_writer

    def hold(self) -> None:
        """Simulate a network partition: buffer all writes, and stop reading. Requests still time out as usual."""
        if self._open and not self.is_held:
            self.flush()
            self._writer = HeldBytes(lambda: self._give_up("a cut has held too many bytes"))
            cast(Any, self.transport).pauseProducing()

    def release(self) -> None:
        """End a simulated partition: send the buffered bytes, and resume reading. A closing connection drops them."""
        held = self._writer
        if isinstance(held, HeldBytes) and self._open and self._cut is None:
            self._writer = self._socket_writer
            if held.data:
                self._writer.write(bytes(held.data))
            cast(Any, self.transport).resumeProducing()

    # --- lines that requests share --------------------------------------------------------------

    def _share(self, verb: str, fields: bytes, until: float) -> None:
        """Add a request, whose deadline is `until`, to the batch that will be sent as one line."""
        if self._sharing_bytes + len(fields) > self._max_shared or len(self._sharing) == MAX_REQUESTS_PER_LINE:
            self._end_line()
        self._sharing.append((verb, fields))
        self._sharing_bytes += len(fields)
        self._sharing_until = max(self._sharing_until, until)

    def _end_line(self) -> None:
        """Encode the current batch of requests as one line of output. A single request becomes an ordinary line."""
        if not self._sharing:
            return
        sharing, until = self._sharing, self._sharing_until
        self._sharing, self._sharing_bytes, self._sharing_until = [], 0, 0.0
        first = self._last_tag - len(sharing) + 1
        if len(sharing) == 1:
            self._output.append(grammar.wordless(*sharing[0], str(first)))
            return
        several = Several(first, tuple((verb, Raw(fields)) for verb, fields in sharing))
        number = self._last_tag = self._last_tag + 1
        self._waiting[number] = lambda came: self._take_several(several, came)
        self._add_deadline(until, number)
        self._output.append(grammar.encode(several, str(number)))

    def _take_several(self, several: Several, came: Reply | DidaError) -> None:
        """Pass the reply to a batch on to each of its requests, except those that get a reply of their own.

        If the peer does not know batches, send the requests again one by one. If no reply came, do nothing.
        """
        if isinstance(came, DidaError):
            return  # each of them has its own deadline
        numbers = range(several.first, several.first + len(several.lines))
        apart = came.object.get("apart") if isinstance(came, Ok) else None
        reply = Ok() if isinstance(came, Ok) else came
        for number in numbers:
            if not (isinstance(apart, list) and number in apart):
                take = self._waiting.pop(number, None)
                if take is not None:
                    _deliver_outcome(take, reply)

    def dataReceived(self, data: bytes) -> None:
        self.heard_at = self.clock.seconds()
        for line in self._buffer.take(data):
            if not self._open:
                return
            self._take(line)
        if self._buffer.overlong:
            self._give_up(f"the peer sent a line longer than {self._buffer.limit} bytes")

    def _take(self, line: bytes) -> None:
        try:
            tag, reply = grammar.decode_reply(line)
        except DidaError as problem:
            if line.startswith(b"HTTP/"):
                self._refusal = SpeaksHttp("the peer speaks HTTP")
            self._give_up(f"the peer sent a line that is not a reply: {problem}")
            return
        number = int(tag) if tag is not None and tag.isdecimal() else 0
        take = self._waiting.pop(number, None)
        if isinstance(reply, Error) and reply.code == errors.FORBIDDEN:
            self._listener.on_forbidden(self, reply)
        elif self._is_new:
            self._listener.on_served(self)
        self._is_new = False
        if take is not None:
            _deliver_outcome(take, _outcome_of(reply) if isinstance(reply, Error) else reply)
        elif isinstance(reply, Error) and reply.code in (errors.TLS_REQUIRED, errors.FORBIDDEN):
            self._refusal = DidaError(reply.code, *reply.words)
            self._give_up(str(self._refusal))
        elif isinstance(reply, Error) and reply.code == errors.LINE_TOO_LONG:
            self._give_up("a line was too long for the peer")
        elif not 0 < number <= self._last_tag:
            self._give_up(f"the peer replied to an unknown request (tag {tag})")

    def _give_up(self, why: str) -> None:
        if self._open:
            self._open = False
            _log.warn("closing a connection: {why}", why=why)
            cast(Any, self.transport).abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._open = False
        for call in (self._timer, self._flush_call, self._cut):
            if call is not None and call.active():
                call.cancel()
        waiting, self._waiting = self._waiting, {}
        self._deadlines.clear()
        self._listener.on_lost(self)
        for take in waiting.values():
            _deliver_outcome(take, self._refusal or Unavailable("the connection broke before the reply came"))

    # --- deadlines ------------------------------------------------------------------------------

    def _add_deadline(self, when: float, number: int) -> None:
        """Add the deadline of request `number` to the heap.

        If the heap has grown too large, first remove the deadlines of requests that are no longer waiting.
        """
        if len(self._deadlines) > 64 + 2 * len(self._waiting):
            self._deadlines = [entry for entry in self._deadlines if entry[1] in self._waiting]
            heapq.heapify(self._deadlines)
        heapq.heappush(self._deadlines, (when, number))
        if self._timer is None or when < self._timer_at:
            self._set_timer()

    def _set_timer(self) -> None:
        """Set the one timer to the earliest deadline."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = self._deadlines[0][0]
        self._timer = self.clock.callLater(max(0, self._timer_at - self.clock.seconds()), self._time_out)

    def _time_out(self) -> None:
        self._timer = None
        now = self.clock.seconds()
        late: list[Taker] = []
        while self._deadlines and (self._deadlines[0][0] <= now or self._deadlines[0][1] not in self._waiting):
            _, number = heapq.heappop(self._deadlines)
            take = self._waiting.pop(number, None)
            if take is not None:
                late.append(take)
        if self._deadlines:
            self._set_timer()
        for take in late:
            _deliver_outcome(take, DidaError(errors.TIMED_OUT, "no reply in time"))
        if late:
            self._listener.on_timeout(self)


def _outcome_of(error: Error) -> Error | DidaError:
    """Return an error reply unchanged, unless it says that this node's machine was removed from the cluster.

    In that case, return Unavailable. The removed node runs for a moment longer, and its requests should not fail as
    `forbidden` when another machine can serve them.
    """
    if error.code == errors.FORBIDDEN and error.object.get("removed"):
        credentials = mine()
        if credentials is not None and credentials.identity is not None and credentials.identity.is_node:
            return Unavailable(f"the machine of {credentials.identity.id} has been removed from the cluster")
    return error


def _deliver_outcome(take: Taker, came: Reply | DidaError) -> None:
    """Pass a request's outcome to its callback. Log any exception, so that other requests still get their replies."""
    try:
        take(came)
    except Exception:  # noqa: BLE001 - whatever a bug raises
        _log.failure("a bug: the reply to a request was not processed")


def _fire(answer: Deferred[Reply], came: Reply | DidaError) -> None:
    if isinstance(came, DidaError):
        answer.errback(came)
    else:
        answer.callback(came)


class OneRequest(Protocol):
    """Sends one raw request to an HTTP gateway, and collects up to `most` bytes until the connection closes."""

    def __init__(self, request: bytes, most: int = sys.maxsize) -> None:
        self.response: Deferred[bytes] = Deferred()
        self._request = request
        self._most = most
        self._received = bytearray()

    def connectionMade(self) -> None:
        cast(Any, self.transport).write(self._request)

    def dataReceived(self, data: bytes) -> None:
        self._received += data[: self._most - len(self._received)]

    def count_received_bytes(self) -> int:
        return len(self._received)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.response.callback(bytes(self._received))


class _LineClientFactory(Factory):
    noisy = False

    def __init__(self, build: Callable[[], LineClient]) -> None:
        self.build = build

    def buildProtocol(self, addr: object) -> LineClient:
        return self.build()


@implementer(IStreamClientEndpoint)
class _Told:
    """Wraps an endpoint, and calls `on_refused` with the start time of each connection attempt that is refused."""

    def __init__(self, endpoint: Any, clock: IReactorTime, on_refused: Callable[[float], None]) -> None:
        self._endpoint = endpoint
        self._clock = clock
        self._on_refused = on_refused

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        connected: Deferred[Any] = self._endpoint.connect(protocolFactory)
        return connected.addErrback(self._failed, self._clock.seconds())

    def _failed(self, failure: Failure, tried: float) -> Failure:
        if failure.check(ConnectionRefusedError):
            self._on_refused(tried)
        return failure


@implementer(IStreamClientEndpoint)
class _BehindBarrier:
    """Wraps an endpoint, so that connection attempts wait during a simulated partition, and time out if it lasts."""

    def __init__(self, endpoint: Any, clock: IReactorTime, barrier: Barrier, address: Address) -> None:
        self._endpoint = endpoint
        self._clock = clock
        self._barrier = barrier
        self._address = address

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        opened = succeed(None)
        if self._barrier.blocks(self._address):
            opened = self._barrier.until_open(self._address).addTimeout(CONNECT_TIMEOUT, self._clock)
        return opened.addCallback(lambda _: self._endpoint.connect(protocolFactory))


class _QuietClientService(ClientService):
    """A ClientService that logs nothing.

    The base class would log every connection attempt. The code that uses the connection logs what matters instead.
    """

    _log = Logger(observer=cast(Any, lambda event: None))


def ignored(failure: Failure) -> None:
    """Ignore the error of a request whose reply nobody waits for."""
    failure.trap(DidaError)


def _problem(failure: Failure) -> DidaError:
    """Return the reason why a request was not sent."""
    problem = failure.value
    return problem if isinstance(problem, DidaError) else Unreachable("no connection in time")


class LinkListener:
    """Notified of the changes of a `ReconnectingClient`; each method does nothing unless overridden."""

    def on_up(self, link: ReconnectingClient) -> None:
        """A connection was made."""

    def on_down(self, link: ReconnectingClient, broken: bool) -> None:
        """The connection is lost (`broken`), or an attempt to connect failed."""

    def on_refused(self, link: ReconnectingClient, tried: float) -> None:
        """Nobody listens at the address; the attempt began at `tried`."""

    def on_timeout(self, link: ReconnectingClient) -> None:
        """Requests have got no reply in time, although there is a connection."""


_NO_LISTENER = LinkListener()


class LinkRecorder(typing.Protocol):
    """The methods of `dida.protocols.monitor.recorder` that a client connection calls to report to monitors."""

    is_on: bool
    barrier: Barrier
    refusers: Refusers

    def tap(self, address: str) -> LinkTap:
        """Return the `LinkTap` through which a link to HOST:PORT sends its requests while recording is on."""


class LinkTap(typing.Protocol):
    """Sends the requests of one link, and records them and their outcomes."""

    @property
    def recorder(self) -> LinkRecorder: ...

    def send(self, client: LineClient, request: Request, timeout: float, take: Taker) -> None:
        """Send a request as `LineClient.send` does."""

    def on_unsent(self, request: Request, problem: DidaError) -> None:
        """Record that a request could not be sent."""


class ReconnectingClient(LineClientListener):
    """A persistent connection (a *link*) to one node. It connects on first use, and reconnects when it breaks.

    `greeting` is sent first on each connection.
    """

    def __init__(
        self,
        reactor: Any,
        host: str,
        port: int,
        listener: LinkListener = _NO_LISTENER,
        greeting: Request | None = None,
        max_sent: int = 0,
        recorder: LinkRecorder | None = None,
        barrier: Barrier | None = None,
    ) -> None:
        """Create the client without connecting. `max_sent` is passed to each `LineClient`.

        `recorder` reports the requests to anybody who monitors the sending node. A `Barrier` blocks the connection
        during a simulated network partition. The recorder's barrier is used, or else `barrier`. Outside a node, both
        are None.
        """
        self.clock: IReactorTime = steady(reactor)
        self.host, self.port = host, port
        self.address = f"{host}:{port}"
        self.client: LineClient | None = None
        self._listener = listener
        self._greeting = greeting
        self._tap = recorder.tap(self.address) if recorder is not None else None
        self._refusers = recorder.refusers if recorder is not None else None
        self._stopped = False
        self._broke = False
        there = endpoint(reactor, host, port, timeout=CONNECT_TIMEOUT, attemptDelay=ATTEMPT_DELAY)
        there = _Told(there, self.clock, lambda tried: listener.on_refused(self, tried))
        self._barrier = barrier if recorder is None else recorder.barrier
        if self._barrier is not None:
            there = _BehindBarrier(there, self.clock, self._barrier, Address(host, port))
        factory: Any = _LineClientFactory(lambda: LineClient(self.clock, self, max_sent=max_sent))
        self._new_service = lambda: _QuietClientService(there, factory, retryPolicy=self._retry, clock=reactor)
        self._service = self._new_service()
        self._retired: dict[LineClient, ClientService] = {}
        """The replaced connections, which accept no new requests but still wait for replies."""
        self._retired_check: IDelayedCall | None = None

    @property
    def local_host(self) -> str:
        """The local IP address of the connection, or an empty string if there is no connection."""
        return "" if self.client is None else str(cast(Any, self.client.transport).getHost().host)

    def start(self) -> None:
        """Start to connect."""
        self._stopped = False
        if not self._service.running:
            self._service.startService()

    def stop(self) -> Deferred[None]:
        """Close the connection; requests in flight, and all later ones, end with Unavailable."""
        self._stopped = True
        self.forget_refusal()
        closing = [self._close_retired(client) for client in list(self._retired)]
        if self._service.running:
            if self.client is not None:
                self.client.close()
            closing.append(self._service.stopService())
        if len(closing) == 1:
            return closing[0]
        return DeferredList(closing).addCallback(lambda _: None)

    def retire_connection(self) -> None:
        """Make a new connection for the next request. The present one is closed once its requests have ended.

        A NAT or a firewall may have forgotten a silent connection, which TCP notices only after many minutes.
        """
        if self.client is None or self._stopped:
            return
        self._retired[self.client] = self._service
        self.client = None
        self._service = self._new_service()
        self._close_idle_retired()

    def _close_idle_retired(self) -> None:
        for client in [each for each in self._retired if each.is_idle]:
            self._close_retired(client)
        if self._retired and not (self._retired_check and self._retired_check.active()):
            self._retired_check = self.clock.callLater(RETIRED_CHECK_INTERVAL, self._close_idle_retired)

    def _close_retired(self, client: LineClient) -> Deferred[None]:
        service = self._retired.pop(client)
        if not self._retired and self._retired_check and self._retired_check.active():
            self._retired_check.cancel()
        client.close()
        return service.stopService()

    def ask(self, request: Request, timeout: float) -> Deferred[Reply]:
        """Send a request, connecting first if necessary, and return a Deferred of its reply.

        It fails with Unreachable if there is no connection, Unavailable if the connection breaks, and `timed-out` after
        `timeout` seconds.
        """
        if self.client is None:
            return self._ask_when_up(request, timeout)
        if self._tap is not None and self._tap.recorder.is_on:
            return self._ask_on(self.client, request, timeout)
        return self.client.ask(request, timeout)

    def _ask_on(self, client: LineClient, request: Request, timeout: float) -> Deferred[Reply]:
        if self._tap is None or not self._tap.recorder.is_on:
            return client.ask(request, timeout)
        answer: Deferred[Reply] = Deferred()
        self._tap.send(client, request, timeout, lambda came: _fire(answer, came))
        return answer

    def ask_ok(self, request: Request, timeout: float) -> Deferred[Ok]:
        """Send a request and return a Deferred of its `ok` reply. An `error` reply fails it with a DidaError."""
        return self.ask(request, timeout).addCallback(expect_ok)

    def send(self, request: Request, timeout: float, take: Taker) -> None:
        """Send a request, connecting first if necessary, and call `take` with the reply or a DidaError."""
        if self.client is None:
            answer = self._ask_when_up(request, timeout)
            answer.addErrback(_problem)
            answer.addCallback(take)
        elif self._tap is not None and self._tap.recorder.is_on:
            self._tap.send(self.client, request, timeout, take)
        else:
            self.client.send(request, timeout, take)

    def flush(self) -> None:
        """Write the buffered requests now, instead of in the next reactor iteration."""
        if self.client is not None:
            self.client.flush()

    def _ask_when_up(self, request: Request, timeout: float) -> Deferred[Any]:
        if self._stopped:
            return fail(Unreachable(f"the link to {self.address} is closed"))
        self.start()
        until = self.clock.seconds() + timeout
        connected = cast("Deferred[LineClient]", self._service.whenConnected(failAfterFailures=1))
        connected.addTimeout(timeout, self.clock)
        return connected.addCallbacks(
            lambda client: self._ask_on(client, request, until - self.clock.seconds()),
            lambda failure: self._unreachable(failure, request),
        )

    def _unreachable(self, failure: Failure, request: Request) -> Any:
        if failure.check(CancelledError) and not self._stopped:
            return failure  # the caller has cancelled the request
        if self._tap is not None and self._tap.recorder.is_on:
            self._tap.on_unsent(request, Unreachable("no connection"))
        known = failure.value if failure.check(Unreachable, errors.Forbidden) else None  # these explain the refusal
        fields = {PORT_IS_CLOSED: True} if failure.check(ConnectionRefusedError) else None
        problem = Failure(known or Unreachable(f"no connection to {self.address}", object=fields))
        if self._stopped:
            return problem
        # The service is still running: the caller, called in another iteration, may ask again or stop the link.
        return deferLater(cast(Any, self.clock), 0, lambda: problem)

    def on_made(self, client: LineClient) -> None:
        self.client = client
        if self._barrier is not None:
            self._barrier.add(client, Address(self.host, self.port))
        if self._greeting is not None:
            greeting = self._greeting
            if isinstance(greeting, Auth):
                greeting = auth_for(client.transport, greeting.token)
            client.ask(greeting, CONNECT_TIMEOUT).addErrback(lambda failure: None)  # later requests fail, too
        self._listener.on_up(self)

    def on_lost(self, client: LineClient) -> None:
        if self._barrier is not None:
            self._barrier.remove(client)
        if client in self._retired:
            self._close_retired(client)  # its service would connect again
        if self.client is client:
            self.client = None
            self._broke = True
            if self._service.running:
                self._listener.on_down(self, True)

    def on_timeout(self, client: LineClient) -> None:
        self._listener.on_timeout(self)

    def on_served(self, client: LineClient) -> None:
        self.forget_refusal()

    def on_forbidden(self, client: LineClient, error: Error) -> None:
        if self._refusers is not None and not error.object.get("removed"):
            self._refusers.add(self.address, " ".join(error.words))

    def forget_refusal(self) -> None:
        """Stop reporting in the node's status that the peer has answered `forbidden`."""
        if self._refusers is not None:
            self._refusers.discard(self.address)

    def _retry(self, failures: int) -> float:
        if failures and not self._broke:  # a lost connection counts as a failure, too, but was reported before
            self.forget_refusal()
            self._listener.on_down(self, False)
        self._broke = False
        return RETRY_DELAYS[min(max(failures, 1), len(RETRY_DELAYS)) - 1]
