"""The line protocol on a transport, the server side; the client side is `dida.protocols.line_client`.

`LineServer` bounds and decodes lines and dispatches them to the `cmd_VERB` methods of its node, which return a reply or
a Deferred of one. Untagged requests are executed one after the other, so that each sees the effects of those before it;
tagged requests are executed as they come. All replies of one reactor iteration are written at once.

Three things bound a connection: the length of a line, the requests in flight, and the transport's buffer. When that is
full the server stops reading: it does not read from a client that does not read its replies. Lines that were read by
then wait; they are no more than one read. The replies to requests in flight wait too, up to a limit for the whole port
(`dida.protocols.connections.reply_queues`). Beyond that, the client that is furthest behind is disconnected.

A client that speaks another protocol (`dida.protocols.wire.foreign`) is disconnected. A client that has closed its
sending side may still read or be gone, which looks the same: it gets the replies that come, and is disconnected when
none has come for `HALF_CLOSED_TIMEOUT` seconds. While the server does not read from a connection, it polls for its end.

The module is long because `LineServer` is one state machine: order, flow control and the end of a connection depend on
one another, and the path of a request must not be longer than it is.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Sequence
from typing import Any, cast

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import (
    IDelayedCall,
    IHalfCloseableProtocol,
    IHandshakeListener,
    IPushProducer,
    IReactorTime,
)
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from dida import errors
from dida.base.permissions import Permission
from dida.errors import DidaError
from dida.protocols.access.authentication import Visit
from dida.protocols.access.peer_identity import PeerIdentity
from dida.protocols.access.release_check import ReleaseCheck
from dida.protocols.connections.direct_writes import Writer
from dida.protocols.connections.listening_port import ListeningPort
from dida.protocols.connections.reply_queues import PIECE_BYTES
from dida.protocols.connections.socket_options import tune
from dida.protocols.connections.tls import is_secured
from dida.protocols.line_client import MAX_UNBATCHED_REQUESTS
from dida.protocols.node_commands import Answer, LateReply, NodeCommands
from dida.protocols.wire import foreign, grammar, verb_help
from dida.protocols.wire.messages import (
    Auth,
    Error,
    Help,
    Ok,
    Quit,
    Reply,
    Request,
    Several,
    Write,
    verb_of,
)
from dida.protocols.wire.monitor import Caller, Monitor
from dida.protocols.wire.sensitive import for_viewer
from dida.protocols.wire.telnet import IAC, NUL, TelnetReader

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


class LineMonitor(typing.Protocol):
    """Writes a node's events to one connection."""

    def finish(self) -> None:
        """Write the remaining events, and stop."""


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
        self.release_check: ReleaseCheck | None = None
        """The check of the other side's release, if that is a node. A refusal applies to all of its requests."""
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
            self._write(telnet_answers)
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
        self.node.last_connection = id(self)
        looks, began = LINES_PER_CLOCK_CHECK, 0.0
        while self._lines and not self._stopped_by and not self._closing:
            looks -= 1
            if looks <= 0:
                looks, now = LINES_PER_CLOCK_CHECK, self.clock.seconds()
                if not began:
                    began = now
                elif now - began > TIME_SLICE_SECONDS / max(1, len(self.factory.crowd)):
                    self.factory.crowd.add(self)
                    self._stop("time slice")
                    self._go_on("time slice")
                    break
            if self._untagged_request_pending and not self._lines[-1].lstrip(b" \t").startswith(b"#"):
                self._stop("order")
            else:
                line = self._lines.pop()
                if self.monitor is not None:
                    self.monitor.finish()
                    if not line.strip():
                        continue
                answer = self._fast_reply(line) if self.release_check is None else None
                if answer is None:
                    looks = 0
                    self._serve_line(line)
                elif isinstance(answer, bytes):
                    self._answer(answer)
                else:
                    self._await(grammar.tag_of(line), _UNDECODED, answer, ())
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
            answer = self.cmd_several(request)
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
        if self.visit is not None and self.visit.is_limited:
            request = request.for_runner()
        kind = type(request)
        if self.visit is not None:
            if refusal := self.visit.refusal(request):
                return refusal
            if isinstance(request, Auth):
                self._fast_reply = _no_fast_reply  # a token's permissions are checked for each request
                return self.visit.show(request.token)
        if kind.speaks_for:
            self.caller = getattr(request, kind.speaks_for)
        try:
            if kind.of_connection:
                return (self.factory.commands.get(kind) or self._command(kind))(request, self)
            if self.release_check is not None and self.release_check.refusal:
                raise errors.BadRequest(self.release_check.refusal)
            return (self.factory.commands.get(kind) or self._command(kind))(request)
        except Exception:  # noqa: BLE001 - whatever a request raises, the connection goes on
            return reply_to(Failure())

    def cmd_several(self, several: Several) -> Ok:
        """Execute a batch of requests that arrived in one line, and return the reply to the batch.

        That reply stands for every request whose answer is a plain `ok`. Each other request gets a separate reply, and
        the batch's reply lists its number.
        """
        apart = []
        recorder = self.node.recorder
        for number, (verb, fields) in enumerate(several.lines, several.first):
            request: Request = several
            answer: Answer
            try:
                request = grammar.decode_wordless(verb, fields, self.node.vocabulary)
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

    def _command(self, kind: type[Request]) -> Callable[..., Answer]:
        """Return the node's method for a kind of request; it is looked up once."""
        command: Callable[..., Answer] = getattr(self.node, f"cmd_{verb_of(kind).replace('-', '_')}")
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
                if self._output_size > MAX_OUTPUT:  # one request can cause the replies to all others
                    self._write_output()
                return
            if len(self._waiting) <= MAX_UNBATCHED_REQUESTS or self._output_size > MAX_OUTPUT:
                self._flush()
            elif self._flush_call is None:  # others may have their replies in this iteration, too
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
        self._write(b"\r\n".join(output))

    def _write(self, data: bytes) -> None:
        """Send bytes, or queue them while the transport is full. All output passes here, so that the limit holds."""
        unsent = self.factory.unsent
        has_room = len(data) <= PIECE_BYTES and not self.is_congested
        if (has_room or self._hung_up) and self not in unsent:  # after the hang-up, nothing would empty the queue
            self._writer.write(data)
            return

        unsent.add(self, data)
        self._write_queued()
        while unsent.size > unsent.limit:
            unsent.furthest_behind().evict()

    def _write_queued(self) -> None:
        unsent = self.factory.unsent
        while self in unsent and not self.is_congested:
            self._writer.write(unsent.take(self))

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
        if not is_ending or self._waiting or self._lines or self._resumption:
            return
        if self in self.factory.unsent:
            self._limit_lingering()
        else:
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
            self._limit_lingering()
            transport.unregisterProducer()
            if is_secured(transport):  # it has no half-closed state
                transport.loseConnection()
            elif not self._read_closed:
                self._stopped_by.clear()
                transport.resumeProducing()
                transport.loseWriteConnection()
        if self._read_closed:
            transport.loseConnection()

    def _limit_lingering(self) -> None:
        if self._linger is None:
            self._linger = self.clock.callLater(UNREAD_REPLIES_TIMEOUT, cast(Any, self.transport).abortConnection)

    def evict(self) -> None:
        """Drop the unsent replies and abort the connection, so that the client cannot miss the loss.

        The pending requests are cancelled only once the connection is lost, since the node may be answering one now.
        """
        self._closing = self._given_up = self._hung_up = True
        self._lines.clear()
        self._output.clear()
        self.factory.unsent.discard(self)

        transport = cast(Any, self.transport)
        why = f"it was furthest behind when unread replies exceeded {self.factory.unsent.limit >> 20} MiB"
        self.factory.refusals.log(transport.getPeer(), why, "closed a connection")
        transport.abortConnection()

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
        self._write_queued()
        if self._given_up and not self._hung_up:  # no `_resume` follows, which would close the connection
            self._flush()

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


class LineServerFactory(ListeningPort[LineServer]):
    """Creates a `LineServer` for each connection to a node's port."""

    def new_connection(self) -> LineServer:
        connection = LineServer(self.node, self.clock, self.max_line)
        connection.factory = self
        return connection
