"""The base class of a node's request handlers, and the forms in which they reply."""

from __future__ import annotations

import os
import signal
import typing
from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from dida.base.metrics import Metric
from dida.errors import DidaError
from dida.protocols.access.authentication import Visit
from dida.protocols.access.refusers import Refusers
from dida.protocols.wire import verb_help
from dida.protocols.wire.messages import (
    NODE,
    Auth,
    Crash,
    Help,
    Ok,
    Ping,
    Quit,
    Reply,
    Request,
    System,
    vocabulary,
)
from dida.protocols.wire.status import NodeStatus
from dida.protocols.wire.whole import whole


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


class RequestRecorder(typing.Protocol):
    """The methods of `dida.protocols.monitor.recorder` that a server calls to report requests to monitors."""

    is_on: bool
    refusers: Refusers

    def serve(
        self, connection: Any, tag: str | None, request: Request, carry_out: Callable[[Request], Answer]
    ) -> Answer:
        """Execute a request by calling `carry_out`, and record the request and its reply."""

    def on_bad_line(self, connection: Any, problem: DidaError) -> None:
        """Record a line that is not a request."""

    def forget(self, connection: Any) -> None:
        """Stop sending events to a connection that is closing."""


def ok(*words: object, **fields: Any) -> Ok:
    """Return an `ok` reply."""
    return Ok(tuple(map(str, words)), fields)


def _name_unknown_release(status: NodeStatus) -> None:
    status.release = "unknown"


class NodeCommands:
    """The base class of request handlers, with the verbs that every node has.

    A node's subclass adds its `vocabulary` and a method `cmd_VERB` for each verb. If the request is `of_connection`,
    the method gets the connection too.
    """

    vocabulary: Mapping[str, type[Request]] = vocabulary(*NODE)
    reads = 0
    """How many times data has been received on the node's port."""
    last_connection = 0
    """A number that identifies the connection whose lines are being served, or were served last."""
    recorder: RequestRecorder | None = None
    """The handler of `monitor` and `caller` requests, or None if the node does not have those verbs."""
    fill_service_status: Callable[[NodeStatus], None] = staticmethod(_name_unknown_release)
    """Fills in the `status` fields that the node's service adds, such as its release and its address for `metrics`.

    A node without a service still names a release, or others would refuse it as one of the first.
    """

    def fast_reply(self, line: bytes) -> bytes | LateReply | None:
        """Return the reply to a line that can be executed without the general decoder, else None."""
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
