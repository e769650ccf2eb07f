"""The line protocol on a transport, the server side; the client side is `dida.protocols.links`.

`LineServer` bounds and decodes lines and dispatches them to the `cmd_VERB` methods of its node, which return a reply or
a Deferred of one. Untagged requests are executed one after the other, so that each sees the effects of those before it;
tagged requests are executed as they come. All replies of one turn of the reactor are written at once.

Three things bound a connection: the length of a line, the requests in flight, and the transport's buffer. When that is
full the server stops reading: it does not read from a client that does not read its replies. Lines that were read by
then wait; they are no more than one read.

A client that speaks another protocol (`dida.protocols.wire.foreign`) is disconnected. A client that has closed its
sending side may still read or be gone, which looks the same: it gets the replies that come, and is disconnected when
none has come for `HALF_CLOSED_TIMEOUT` seconds. While the server does not read from a connection, it polls for its end.

The module is long because `LineServer` is one state machine: order, flow control and the end of a connection depend on
one another, and the path of a request must not be longer than it is.
"""

from __future__ import annotations

import os
import signal
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import (
    IDelayedCall,
    IHalfCloseableProtocol,
    IHandshakeListener,
    IPushProducer,
    IReactorTime,
)
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from dida import errors
from dida.base.metrics import Durations, Metric, gauge
from dida.base.permissions import Permission
from dida.errors import DidaError
from dida.protocols.deadlines import Deadlines
from dida.protocols.gate import Visit
from dida.protocols.introductions import PeerIdentity
from dida.protocols.links import MAX_UNBATCHED_REQUESTS
from dida.protocols.links import LineClient as LineClient
from dida.protocols.links import ReconnectingClient as ReconnectingClient
from dida.protocols.protection import gate_of
from dida.protocols.refusals import LOG_INTERVAL, Refusals
from dida.protocols.shortage import lack_of_descriptors
from dida.protocols.tls import is_secured
from dida.protocols.tuning import has_ended, tune
from dida.protocols.wire import foreign, grammar, verb_help
from dida.protocols.wire.messages import (
    NODE,
    Auth,
    Crash,
    Error,
    Help,
    Ok,
    Ping,
    Quit,
    Reply,
    Request,
    Several,
    System,
    Write,
    verb_of,
    vocabulary,
)
from dida.protocols.wire.monitor import Caller, Monitor
from dida.protocols.wire.sensitive import for_viewer
from dida.protocols.wire.telnet import IAC, NUL, TelnetReader
from dida.protocols.wire.whole import whole
from dida.protocols.writing import Writer

MAX_IN_FLIGHT = 1000
"""The most unanswered requests of one connection; the server reads no more until some are answered."""
MAX_OUTPUT = 2**16
"""How many bytes of replies may be buffered before they must be written to the transport."""
TIME_SLICE_SECONDS = 0.005
"""The time slice for serving one connection's lines, in seconds, so that a flood cannot stall other connections."""
LINES_PER_CLOCK_CHECK = 64
"""How many lines may be served between two checks of the clock.

This applies only to lines that are answered without decoding. After a decoded line, the clock is always checked.
"""
LINGER = 5.0
"""The seconds that a client has to close its side once the server has half-closed the connection.

The connection is then aborted. A TLS connection is never half-closed.
"""
HALF_CLOSED_TIMEOUT = 9.0
"""The seconds without a reply after which a client that has closed its sending side counts as gone.

This does not apply to a client that is getting a `monitor` stream.
"""
CLOSE_POLL_INTERVAL = 0.5
"""The seconds between two checks of whether a client has closed a connection whose reading is paused."""
REJECTION_LINGER_SECONDS = 1.0
"""The seconds that a rejected client has to read the error, before its connection is aborted."""
UNREAD_REPLIES_TIMEOUT = 60.0
"""The seconds that a client has to receive the remaining replies once the server closes its connection."""
HTTP_HEADER_WAIT_SECONDS = 0.2
"""The seconds to wait for a header after a first line that could be either an HTTP request or a valid command."""
GRACE = 1.0
"""The seconds past a request's deadline after which the server cancels the request and replies with an error."""

_log = Logger()

_PLAIN = Ok()
_UNDECODED = Write("", "")
"""A placeholder for a request that the node answers without decoding it (`fast_reply`).

The node itself enforces the deadline of such a request.
"""


class LateReply:
    """A pending reply with a single callback: a faster substitute for a Deferred."""

    __slots__ = ("then",)

    def __init__(self) -> None:
        self.then: Callable[[Reply | Failure], None] | None = None
        """The callback for the reply, or None if nobody waits. The code that returns a LateReply calls it once."""

    def cancel(self) -> None:
        """Fail the waiting callback, if there is one, with CancelledError."""
        then, self.then = self.then, None
        if then is not None:
            then(Failure(CancelledError()))

    def as_deferred(self) -> Deferred[Reply]:
        """Return a Deferred that fires with the reply, for callers that need to chain callbacks."""
        answer: Deferred[Reply] = Deferred(lambda _: self.cancel())
        self.then = cast("Callable[[Reply | Failure], None]", answer.callback)
        return answer


Answer = Reply | Deferred[Reply] | LateReply | None
"""The result of a `cmd_` method. None means that the method has replied already, or never will."""


class LineMonitor(typing.Protocol):
    """Writes a node's events to one connection."""

    def finish(self) -> None:
        """Write the remaining events, and stop."""


class RequestRecorder(typing.Protocol):
    """The methods of `dida.protocols.monitor.recorder` that a server calls to report requests to monitors."""

    is_on: bool

    def serve(
        self, connection: LineServer, tag: str | None, request: Request, carry_out: Callable[[Request], Answer]
    ) -> Answer:
        """Execute a request by calling `carry_out`, and record the request and its reply."""

    def on_bad_line(self, connection: LineServer, problem: DidaError) -> None:
        """Record a line that is not a request."""

    def forget(self, connection: LineServer) -> None:
        """Stop sending events to a connection that is closing."""


@implementer(IHalfCloseableProtocol, IPushProducer, IHandshakeListener)
class LineServer(Protocol):
    """The server side of one connection."""

    # Python shares the names of only about 30 attributes among instances. Beyond that, each connection doubles in size.
    __slots__ = ("caller", "connected", "factory", "link", "monitor", "transport")

    factory: LineServerFactory
    _scrape: Any = None
    """The HTTP protocol that has taken over this connection, if the client asked for `/metrics`."""
    _telnet: TelnetReader | None = None
    """The telnet decoder, which is created once the client sends a telnet control byte."""

    def __init__(self, node: NodeCommands, clock: IReactorTime, max_line: int) -> None:
        self.connected = 0
        self.transport = None
        self.node = node
        self.clock = clock
        self.caller = ""
        """The id of the node at the other side, once a request has named it."""
        self.link = ""
        """The calling node's name for this connection, which it sends only if it has been monitored."""
        self.monitor: LineMonitor | None = None
        """The writer that streams events to this connection, from a `monitor` request until the client's next line."""
        self.introduction: PeerIdentity | None = None
        """The claimed identity of the other side."""
        self.visit: Visit | None = None
        """The client's identity and permissions, or None if it may do everything."""
        self.on_gone: Callable[[], None] | None = None
        """Called once when the other side has closed, or is lost."""
        self._buffer = grammar.LineBuffer(max_line)
        self._lines: list[bytes] = []
        """The received lines that wait to be served, in reverse order.

        A deque would take as much memory as the rest of a connection.
        """
        self._fast_reply = node.fast_reply
        self._serving = False
        self._begun: bytes | None = b""
        """The connection's first bytes, while the client may still be speaking another protocol; then None."""
        self._waiting: dict[Deferred[Reply] | LateReply, bool] = {}
        """The pending replies, each with its request's `held` flag: True to cancel it when the client's input ends."""
        self._untagged_request_pending = False
        self._output: list[bytes] = []
        self._output_size = 0
        self._stopped_by: set[str] = set()
        self._resumption: IDelayedCall | None = None
        self._read_closed = False
        self._closing = False
        self._hung_up = False
        self._given_up = False
        self._linger: IDelayedCall | None = None
        self._hold: IDelayedCall | None = None
        self._patience: IDelayedCall | None = None
        self._flush_call: IDelayedCall | None = None

    # --- bytes in -------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        tune(self.transport)
        self._writer = Writer(self.transport, self)
        self.factory.connections.add(self)
        if self.factory.gate is not None:
            self.visit = self.factory.gate.enter(self)
        if self.visit is not None and Permission.RUNNER not in self.visit.granted:
            self._fast_reply = _no_fast_reply

    def handshakeCompleted(self) -> None:
        """Grant the permissions of the client's certificate, if it has one, now that the TLS handshake is done."""
        if self.visit is not None:
            self.visit.look()
            self.node.on_visit(self.visit)
            if Permission.RUNNER in self.visit.granted:  # revoking a certificate cuts its connections
                self._fast_reply = self.node.fast_reply

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self._scrape is not None:
            self._scrape.connectionLost(reason)
        if self._unfinished_line():
            peer = cast(Any, self.transport).getPeer()
            self.factory.refusals.log(peer, "the connection ended before its newline", "dropped a line")
        self._gone()
        self.factory.forget(self)
        if self.visit is not None:
            self.visit.leave()
        self._give_up()
        self._end_monitoring()
        for call in (self._linger, self._resumption, self._hold, self._patience, self._flush_call):
            if call is not None and call.active():
                call.cancel()
        self._output.clear()

    def dataReceived(self, data: bytes) -> None:
        if self._closing:
            return
        self.node.reads += 1
        if self.visit is not None and not self.visit.take(len(data)):
            self.turn_away()
            return
        if self._begun == b"" and self._is_scrape(data):
            self._scrape.dataReceived(data)
            return

        if self._telnet is None and IAC not in data and NUL not in data:
            lines, telnet_answers = self._buffer.take(data), b""
        else:
            self._telnet = self._telnet or TelnetReader(self._buffer)
            lines, telnet_answers = self._telnet.take(data)
        lines.reverse()
        self._lines = lines + self._lines if self._lines else lines

        may_serve = self._begun is None or self._speaks_line_protocol(data)
        if telnet_answers and not self._closing:
            self._writer.write(telnet_answers)
        if may_serve:
            self._serve()
        else:
            self._flush()

    def turn_away(self) -> None:
        """Reject and disconnect a client that has taken too long, or sent too much, without authenticating."""
        self._closing = True
        if self.visit is None or not self.visit.farewell:
            cast(Any, self.transport).abortConnection()
            return
        self._answer(grammar.encode_reply(Error(errors.FORBIDDEN, (self.visit.farewell,))))
        self._give_up()
        self._write_output()
        self._hung_up = True
        transport = cast(Any, self.transport)
        transport.pauseProducing()  # what else it sends nobody reads
        self._linger = self.clock.callLater(REJECTION_LINGER_SECONDS, transport.abortConnection)

    def _is_scrape(self, data: bytes) -> bool:
        """Return True if the connection has begun by asking for metrics. None of its lines is then executed."""
        if self._scrape is None and self.factory.scrapes is not None and data.startswith(b"GET /metrics "):
            self._scrape = self.factory.scrapes.buildProtocol(None)
            self._scrape.makeConnection(self.transport)
        return self._scrape is not None

    def _speaks_line_protocol(self, data: bytes) -> bool:
        """Return True if the client speaks the line protocol, and reject it if it speaks another.

        False can also mean that the first bytes are ambiguous, and that more bytes or a short timeout will decide.
        """
        assert self._begun is not None
        self._begun = (self._begun + data[:4])[:4]
        theirs = foreign.opening(self._begun)
        if theirs is None:
            return False
        if not theirs and self._lines and foreign.is_request(self._lines[-1]):
            if foreign.is_foreign(self._lines[-1], self.node.vocabulary):
                theirs = True
            elif len(self._lines) == 1 and not self._buffer.overlong:
                self._hold = self._hold or self.clock.callLater(HTTP_HEADER_WAIT_SECONDS, self._begin)
                return False
            else:
                theirs = len(self._lines) > 1 and foreign.is_header(self._lines[-2])
        if theirs:
            self._cut()
        elif self._lines or self._buffer.overlong:
            self._begun = None
        return not theirs

    def _begin(self) -> None:
        """Start serving the lines, since nothing has arrived that belongs to another protocol."""
        if self._begun is not None:
            self._begun = None
            self._serve()

    def _cut(self) -> None:
        """Reject a client that speaks another protocol: log it, cancel its requests, and ignore further input."""
        self._closing = True
        self.factory.refusals.log(
            cast(Any, self.transport).getPeer(), "it speaks another protocol, such as HTTP or TLS"
        )
        self._give_up()

    def _serve(self) -> None:
        """Serve the received lines until none is left or flow control intervenes, and write the replies."""
        self._serving = True
        looks, began = LINES_PER_CLOCK_CHECK, 0.0
        while self._lines and not self._stopped_by and not self._closing:
            looks -= 1
            if looks <= 0:
                looks, now = LINES_PER_CLOCK_CHECK, self.clock.seconds()
                if not began:
                    began = now
                elif now - began > TIME_SLICE_SECONDS / max(1, len(self.factory.crowd)):
                    self.factory.crowd.add(self)
                    self._stop("turn")
                    self._go_on("turn")
                    break
            if self._untagged_request_pending and not self._lines[-1].lstrip(b" \t").startswith(b"#"):
                self._stop("order")
            else:
                line = self._lines.pop()
                if self.monitor is not None:
                    self.monitor.finish()
                    if not line.strip():
                        continue
                answer = self._fast_reply(line)
                if answer is None:
                    looks = 0
                    self._serve_line(line)
                elif isinstance(answer, bytes):
                    self._answer(answer)
                else:
                    self._await(None, _UNDECODED, answer, ())
                if self._output_size > MAX_OUTPUT:
                    self._write_output()
        if self._buffer.overlong and not (self._lines or self._closing or self._resumption):
            if self._untagged_request_pending:
                self._stop("order")
            else:
                text = f"longer than {self._buffer.limit} bytes: raise --max-line, or send less"
                self._answer(grammar.encode_reply(Error(errors.LINE_TOO_LONG, (text,))))
                self._closing = True
        self._serving = False
        self._flush()

    def _serve_line(self, line: bytes) -> None:
        ignored: list[str] = []
        try:
            tag, request = grammar.decode(line, self.node.vocabulary, ignored)
            if tag is None and type(request) is Help:
                self._answer(verb_help.text(request.verb, self.node.vocabulary))
                return
        except DidaError as problem:
            self._refuse(line, problem, ignored)
            return
        recorder = self.node.recorder
        answer: Answer
        if type(request) is Several:
            answer = self._serve_several(request)
        elif recorder is not None and (recorder.is_on or type(request) in (Monitor, Caller)):
            answer = recorder.serve(self, tag, request, self._carry_out)
        else:
            answer = self._carry_out(request)
        self._reply(tag, request, answer, ignored)
        if type(request) is Quit:
            self._closing = True
            self._lines.clear()

    def _refuse(self, line: bytes, problem: DidaError, ignored: Sequence[str] = ()) -> None:
        if foreign.is_foreign(line, self.node.vocabulary):
            self._cut()
            return

        if self.node.recorder is not None and self.node.recorder.is_on:
            self.node.recorder.on_bad_line(self, problem)
        tag = grammar.tag_of(line)
        if tag is None and isinstance(problem, errors.UnknownVerb):
            problem.object = {"hint": verb_help.hint(problem.words[0], self.node.vocabulary)}
        self._answer(_encoded(grammar.with_ignored(reply_to(Failure(problem)), ignored), tag))

    def _carry_out(self, request: Request) -> Answer:
        kind = type(request)
        if self.visit is not None:
            if refusal := self.visit.refusal(request):
                return refusal
            if isinstance(request, Auth):
                return self.visit.show(request.token)
        if kind.speaks_for:
            self.caller = getattr(request, kind.speaks_for)
        try:
            if kind.of_connection:
                return self.node.peer_request(request, self)
            return (self.factory.commands.get(kind) or self._command(kind))(request)
        except Exception:  # noqa: BLE001 - whatever a request raises, the connection goes on
            return reply_to(Failure())

    def _serve_several(self, several: Several) -> Ok:
        """Execute a batch of requests that arrived in one line, and return the reply to the batch.

        That reply stands for every request whose answer is a plain `ok`. Each other request gets a separate reply, and
        the batch's reply lists its number.
        """
        apart = []
        recorder = self.node.recorder
        for number, (verb, members) in enumerate(several.lines, several.first):
            request: Request = several
            answer: Answer
            try:
                request = grammar.decode_wordless(verb, members, self.node.vocabulary)
                if recorder is not None and (recorder.is_on or type(request) in (Monitor, Caller)):
                    answer = recorder.serve(self, str(number), request, self._carry_out)
                else:
                    answer = self._carry_out(request)
            except DidaError as problem:
                answer = reply_to(Failure(problem))
            if answer != _PLAIN:
                apart.append(number)
                self._reply(str(number), request, answer, ())
                if self._output_size > MAX_OUTPUT:
                    self._write_output()
        return Ok((), {"apart": apart}) if apart else _PLAIN

    def admit(self, limit: int) -> None:
        """Lift the limits that apply to an unauthenticated client, and allow lines of `limit` bytes.

        This is for a client that has authenticated without a certificate or token. It grants no permissions.
        """
        if self.visit is not None:
            self.visit.leave()
        self.take_lines_of(limit)

    def take_lines_of(self, limit: int) -> None:
        """Allow lines of up to `limit` bytes from now on."""
        self._buffer.limit = max(limit, self._buffer.limit)

    def _command(self, kind: type[Request]) -> Callable[[Any], Answer]:
        """Return the node's method for a kind of request; it is looked up once."""
        command: Callable[[Any], Answer] = getattr(self.node, f"cmd_{verb_of(kind).replace('-', '_')}")
        self.factory.commands[kind] = command
        return command

    # --- answers out ----------------------------------------------------------------------------

    def _reply(self, tag: str | None, request: Request, answer: Answer, ignored: Sequence[str]) -> None:
        """Reply now, or when the answer comes."""
        if isinstance(answer, (Deferred, LateReply)):
            self._await(tag, request, answer, ignored)
        elif answer is not None:
            if self.visit is not None and isinstance(answer, Error) and answer.code == errors.FORBIDDEN:
                why = f"forbidden for {self.visit.description}"
                self.factory.refusals.log(cast(Any, self.transport).getPeer(), why, f"refused {verb_of(type(request))}")
            self.factory.count(type(request), answer)
            self._send_reply(answer, ignored, tag)

    def _send_reply(self, reply: Reply, ignored: Sequence[str], tag: str | None) -> None:
        if self.visit is not None and Permission.RUNNER not in self.visit.granted:
            reply = for_viewer(reply)
        self._answer(_encoded(grammar.with_ignored(reply, ignored), tag))

    def _await(
        self, tag: str | None, request: Request, answer: Deferred[Reply] | LateReply, ignored: Sequence[str]
    ) -> None:
        """Send the reply when `answer` fires.

        If `answer` is still pending `GRACE` seconds after the request's deadline, cancel it. An undecoded request
        (`fast_reply`) has no such timeout here, since the node enforces its deadline.
        """
        self._waiting[answer] = request.held
        if tag is None:
            self._untagged_request_pending = True

        late = False

        def too_late() -> None:
            nonlocal late
            late = True
            answer.cancel()

        began = self.clock.seconds()
        deadline = self.factory.deadlines.add(request.deadline + GRACE, too_late) if request is not _UNDECODED else None

        def done(result: Reply | Failure) -> None:
            if deadline is not None:
                self.factory.deadlines.cancel(deadline)
            reply = self._reply_to_failure(request, result, late) if isinstance(result, Failure) else result
            self._waiting.pop(answer, None)
            self.factory.count(type(request), reply, began)
            if tag is None:
                self._untagged_request_pending = False
            if self._given_up:
                return
            self._send_reply(reply, ignored, tag)
            if tag is None:
                self._go_on("order")
            if len(self._waiting) < MAX_IN_FLIGHT // 2:
                self._go_on("in-flight")
            if self._serving:
                return
            if len(self._waiting) <= MAX_UNBATCHED_REQUESTS or self._output_size > MAX_OUTPUT:
                self._flush()
            elif self._flush_call is None:  # others may have their replies in this turn, too
                self._flush_call = self.clock.callLater(0, self._flush_late)

        if isinstance(answer, Deferred):
            answer.addBoth(done)
        else:
            answer.then = done
        if len(self._waiting) >= MAX_IN_FLIGHT:
            self._stop("in-flight")

    def _reply_to_failure(self, request: Request, failure: Failure, is_late: bool) -> Reply:
        """Return the reply to a request that has failed. A cancellation is a bug unless this connection caused it."""
        if failure.check(CancelledError):
            if is_late or self._given_up:
                return Error(errors.UNKNOWN_OUTCOME, ("no reply within the deadline",))
            if request.held and self._read_closed:
                return Error(errors.UNAVAILABLE, ("cancelled, because your input has ended: keep the connection open",))
        return reply_to(failure)

    def _answer(self, line: bytes) -> None:
        self._output.append(line)
        self._output_size += len(line)

    def _write_output(self) -> None:
        output = self._output
        output.append(b"")
        self._output = []
        self._output_size = 0
        if self._patience is not None and self._patience.active():
            self._patience.reset(HALF_CLOSED_TIMEOUT)
        self._writer.write(b"\r\n".join(output))

    def flush(self) -> None:
        """Write the replies that have been collected. This is safe in the middle of a request."""
        if self._output and not self._hung_up:
            self._write_output()

    def send_now(self, *lines: bytes) -> None:
        """Write the replies that have been collected, and then these lines, which answer no request."""
        self._output += lines
        if not self._hung_up:
            self._flush()

    def _flush_late(self) -> None:
        self._flush_call = None
        self._flush()

    def _flush(self) -> None:
        if self._output:
            self._write_output()
        is_ending = self._closing or (self._read_closed and self.monitor is None)
        if is_ending and not (self._waiting or self._lines or self._resumption):
            self._hang_up()

    # --- the end of a connection ----------------------------------------------------------------

    @property
    def is_half_closed(self) -> bool:
        """True if the client has closed its sending side. It may still read, or be gone."""
        return self._read_closed

    def _end_monitoring(self) -> None:
        if self.node.recorder is not None:
            self.node.recorder.forget(self)

    def _unfinished_line(self) -> bytes:
        """Return what the client has sent since its last newline, or nothing if that cannot be a request."""
        if self._closing or not self._buffer.unfinished:
            return b""
        return grammar.as_meant(bytes(self._buffer.unfinished)).strip()

    def _refuse_unfinished_line(self) -> None:
        """Reply with an error if the client's last line has no newline.

        The line may be truncated. For example, `write a 10` may come from a client that died while sending `write a
        1000`.
        """
        line = self._unfinished_line()
        if not line or self._given_up:
            return

        if b" " not in line:  # a truncated tag could be that of another request
            line = line.lstrip(b"#")
        text = "the last line was not executed, because it may be incomplete: end it with a newline"
        self._refuse(line, errors.BadRequest(text))
        if self._output:
            self._write_output()

    def _hang_up(self) -> None:
        """Close the connection.

        Without TLS, half-close it first if the client may still send. Otherwise a TCP reset could lose the last reply.
        """
        transport = cast(Any, self.transport)
        if not self._hung_up:
            self._hung_up = True
            self._end_monitoring()
            self._refuse_unfinished_line()
            self._linger = self.clock.callLater(UNREAD_REPLIES_TIMEOUT, transport.abortConnection)
            transport.unregisterProducer()
            if is_secured(transport):  # it has no half-closed state
                transport.loseConnection()
            elif not self._read_closed:
                self._stopped_by.clear()
                transport.resumeProducing()
                transport.loseWriteConnection()
        if self._read_closed:
            transport.loseConnection()

    def _gone(self) -> None:
        if self.on_gone is not None:
            told, self.on_gone = self.on_gone, None
            told()

    def readConnectionLost(self) -> None:
        self._read_closed = True
        self._gone()
        for answer, held in list(self._waiting.items()):
            if held:
                answer.cancel()
        self._begin()
        self._flush()
        if not self._hung_up:
            self.on_end()

    def on_end(self) -> None:
        """Start the timeout for a client that has closed its sending side, since it may no longer be reading."""
        if self._patience is None:
            self._patience = self.clock.callLater(HALF_CLOSED_TIMEOUT, self._on_half_closed_timeout)

    def _on_half_closed_timeout(self) -> None:
        if self.monitor is None and (self._waiting or self._lines or self._stopped_by):
            self._give_up()
            self._read_closed = True
            self._flush()

    def _give_up(self) -> None:
        """Drop the unserved lines and cancel the pending requests, whose replies nobody needs any more."""
        self._given_up = True
        self._lines.clear()
        for answer in list(self._waiting):
            answer.cancel()
        self._waiting.clear()

    def writeConnectionLost(self) -> None:
        """Shorten the time that the client has to close its side, now that the last reply has been sent."""
        if self._linger is not None and self._linger.active():
            self._linger.reset(LINGER)

    # --- flow control ---------------------------------------------------------------------------

    @property
    def is_congested(self) -> bool:
        """True while the transport's write buffer is full, because the client reads too slowly."""
        return "transport" in self._stopped_by

    def pauseProducing(self) -> None:
        self._stop("transport")

    def resumeProducing(self) -> None:
        self._go_on("transport")

    def stopProducing(self) -> None:
        """Do nothing: connectionLost follows."""

    def _stop(self, why: str) -> None:
        if not self._stopped_by:
            cast(Any, self.transport).pauseProducing()
            self.factory.look_after(self)
        self._stopped_by.add(why)

    def _go_on(self, why: str) -> None:
        if why in self._stopped_by:
            self._stopped_by.discard(why)
            if not self._stopped_by:
                self.factory.stopped.pop(self, None)
                if self._resumption is None and not self._given_up:
                    self._resumption = self.clock.callLater(0, self._resume)

    def _resume(self) -> None:
        """Serve the lines that are already buffered, and then resume reading."""
        self._resumption = None
        self.factory.crowd.discard(self)
        self._serve()
        if not (self._stopped_by or self._resumption or self._read_closed):
            cast(Any, self.transport).resumeProducing()


def _no_fast_reply(line: bytes) -> None:
    """Decline the fast path, so that each request is decoded and its permission is checked."""


def _encoded(reply: Reply, tag: str | None) -> bytes:
    try:
        return grammar.encode_reply(reply, tag)
    except Exception:  # noqa: BLE001 - a reply that can't be encoded must not hold up those behind it
        return grammar.encode_reply(reply_to(Failure()), tag)


def reply_to(failure: Failure) -> Reply:
    """Return the `error` reply for what a cmd_ method raised. A bug is logged, never sent to the peer."""
    problem = failure.value
    if isinstance(problem, DidaError):
        return Error(problem.code, problem.words, problem.object)
    _log.failure("a request ended in a bug", failure)
    return Error(errors.INTERNAL, ("a bug at this node; its log has the details",))


class LineServerFactory(Factory):
    """Creates and tracks the connections of one listening port, and counts their replies for the metrics."""

    noisy = False

    def __init__(self, node: NodeCommands, clock: IReactorTime, max_line: int = grammar.MAX_LINE) -> None:
        self.gate = gate_of(clock)
        self.node = node
        self.clock = clock
        self.max_line = max_line
        self.connections: set[LineServer] = set()
        self.deadlines = Deadlines(clock)
        """The deadlines of unanswered requests."""
        self.commands: dict[type[Request], Callable[[Any], Answer]] = {}
        self.stopped: dict[LineServer, None] = {}
        """The connections whose reading is paused. They are polled, since the reactor would not notice their close."""
        self.crowd: set[LineServer] = set()
        """The connections that have used up their time slice and still have lines to serve.

        Together they get only one slice (`TIME_SLICE_SECONDS`) at a time.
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

    def look_after(self, connection: LineServer) -> None:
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

    def forget(self, connection: LineServer) -> None:
        """Forget a connection that is lost."""
        self.connections.discard(connection)
        self.crowd.discard(connection)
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
        protocol = LineServer(self.node, self.clock, self.max_line)
        protocol.factory = self
        return protocol


def ok(*words: object, **members: Any) -> Ok:
    """Return an `ok` reply."""
    return Ok(tuple(map(str, words)), members)


class NodeCommands:
    """The base class of request handlers, with the verbs that every node has.

    A node's subclass adds its `vocabulary` and `cmd_` methods.
    """

    vocabulary: Mapping[str, type[Request]] = vocabulary(*NODE)
    reads = 0
    """How many times data has been received on the node's port."""
    recorder: RequestRecorder | None = None
    """The handler of `monitor` and `caller` requests, or None if the node does not have those verbs."""
    about_port: Callable[[], Mapping[str, object]] = dict
    """Returns the `status` fields that the node's service adds, such as its release and its address for `metrics`."""

    def peer_request(self, request: Any, connection: LineServer) -> Answer:
        """Answer a request that needs its connection (`Request.of_connection`). Nodes with such verbs override this."""
        raise AssertionError(f"{request} is not in the vocabulary of this node")

    def fast_reply(self, line: bytes) -> bytes | LateReply | None:
        """Return the reply to an untagged line that can be executed without decoding, else None."""
        return None

    def fast_counts(self) -> Mapping[str, int]:
        """Return the number of immediate replies that `fast_reply` has given, by verb."""
        return {}

    def on_visit(self, visit: Visit) -> None:
        """Take note of a client that has completed the TLS handshake."""

    def metrics(self) -> Iterable[Metric]:
        """Return the metrics that are specific to this kind of node. The port counts the requests."""
        return ()

    def start(self) -> None:
        """Start the node's own work. This is called once the port is open."""

    def leave(self) -> Deferred[Any] | None:
        """Finish the open requests and notify the other nodes, within the node's `--drain` seconds.

        Return None if there is nothing to wait for. The port is still open meanwhile.
        """
        return None

    def stop(self) -> Deferred[Any] | None:
        """Cancel the node's remaining work. The port is closed at the same time."""
        return None

    def cmd_help(self, request: Help) -> Answer:
        """Answer a tagged `help` with the usage of the verbs. `LineServer` answers an untagged one with plain text."""
        return Ok((), {form.verb: form.usage for form in verb_help.forms_for(request.verb, self.vocabulary)})

    def cmd_ping(self, request: Ping) -> Answer:
        return Ok()

    def cmd_crash(self, request: Crash) -> Answer:
        """Kill this process; nothing is cleaned up, on purpose."""
        os.kill(os.getpid(), signal.SIGKILL)
        return None

    def cmd_auth(self, request: Auth) -> Answer:
        """Reply that this port needs no token. On a port with TLS, the connection answers `auth` itself."""
        return Ok((), {"auth": "none"})

    def cmd_quit(self, request: Quit) -> Answer:
        return Ok()

    def cmd_system(self, request: System) -> Answer:
        """Reply that this node knows no other node."""
        return whole()
