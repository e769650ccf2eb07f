"""How the messages of an attempt on an engine travel: inside `step` requests to its worker, and inside the replies.

The worker cannot write to this process by itself. If a request has a storage call, the worker briefly delays its reply
to include the result. The process also polls, to get slower results and to hear of a cancellation.
"""

from __future__ import annotations

import os
import platform
from base64 import b64decode
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from threading import RLock, Thread
from typing import Any
from weakref import WeakSet

import msgspec

from dida import __version__
from dida.base import decoding
from dida.base.addresses import Address
from dida.client.connections.sockets import Connection
from dida.errors import DidaError, Unavailable
from dida.process.clock import sleep
from dida.protocols.security.client import Access
from dida.protocols.wire.chains import StepCall
from dida.protocols.wire.messages import Error, Reply, expect_ok
from dida.worker.runner import messages as m
from dida.worker.runner.engine.bundles import CodeVersion
from dida.worker.runner.pipes import Flusher

REPLY_MARGIN_SECONDS = 5.0
"""The seconds that the worker's reply may take beyond the deadline of a storage call."""
PROTOCOL = 2
"""The version of `Task` and of the messages in the `step` verb."""
POLL_INTERVAL = 0.5
"""The seconds between two polls of the worker while a step makes no storage call.

Each poll also delivers what the step has printed.
"""
MAX_BATCH_BYTES = 2**20
"""The size in bytes at which no more messages are added to a request."""


class Home(msgspec.Struct, frozen=True, kw_only=True):
    """The address and credentials with which an engine's process connects back to a step's worker."""

    id: str
    address: str
    ticket: str
    """A secret that authorizes one step's storage calls until the step finishes.

    The ticket that is used for testing the connection allows only a version check.
    """
    authority: str = ""
    """The CA certificate that verifies the worker's TLS certificate, or "" without TLS."""
    cluster: str = ""

    def connect(self) -> Connection:
        """Connect to the worker. Raises DidaError."""
        return Connection(Address.parse(self.address), Access.by(self.authority, self.cluster))


class Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a `Task` that every release can decode, so that a version mismatch can be reported."""

    home: Home
    versions: str = ""
    """The worker's Python, DIDA and protocol versions, as returned by `versions()`."""


class Task(Envelope, frozen=True, kw_only=True):
    """The payload that a worker submits to Dask or Ray to have one step executed."""

    files: Mapping[str, bytes]
    """The operator's file and those that it may import, by their names in the folder."""
    start: m.Start
    shared: bool = False
    """True if the process also runs other programs' tasks."""
    code: CodeVersion | None = None
    """The application or deployment to download. If set, it is used instead of `files`."""


def versions() -> str:
    """Return the Python, DIDA and protocol versions, which must match between a worker and an engine's process."""
    major, minor, _ = platform.python_version_tuple()
    return f"Python {major}.{minor} and DIDA {__version__} (engine protocol {PROTOCOL})"


class EngineChannel:
    """The connection from a step on Dask or Ray to its worker.

    Once `begin` has succeeded, closing the connection ends the attempt. The constructor can raise DidaError.
    """

    def __init__(self, task: Task) -> None:
        self._ticket = task.home.ticket
        self._start = task.start
        self._connection = task.home.connect()
        self._asking = RLock()
        self._outbox: deque[m.Message] = deque()
        self._receive: Callable[[m.Message], None] | None = None
        self._is_closed = False
        _channels.add(self)

    def download(self, code: CodeVersion) -> bytes:
        """Return the step's bundle. Raises DidaError."""
        replies = (expect_ok(self._ask(preparing=True, part=index)) for index in range(code.parts))
        return b"".join(b64decode(reply.words[0]) for reply in replies)

    def keep_waiting(self) -> None:
        """Tell the worker that the step's code is being prepared. Raises DidaError if the step has ended."""
        expect_ok(self._ask(preparing=True))

    def begin(self, receive: Callable[[m.Message], None]) -> bool:
        """Claim the step, and return True if this process may execute it. `receive` then gets the worker's messages."""
        if isinstance(self._ask(begin=versions()), Error):
            return False
        self._receive = receive
        return True

    def send(self, message: m.Message) -> None:
        """Send a storage call, emitted items or the outcome at once. Queue any other message for the next request."""
        if not self._is_closed or isinstance(message, m.Call):
            self._outbox.append(message)
        if isinstance(message, m.Call | m.Done | m.Emitted):
            with self._asking:
                while self._outbox:
                    self._exchange()

    def soon(self, flush: Callable[[], None]) -> None:
        """Have `flush` called shortly in a background thread, or at once if no thread can start."""
        _flusher.soon(flush)

    def poll(self) -> None:
        """Exchange messages with the worker, unless a request is under way."""
        if self._receive is not None and not self._is_closed and self._asking.acquire(blocking=False):
            try:
                self._exchange()
            finally:
                self._asking.release()

    def _exchange(self) -> None:
        assert self._receive is not None
        batch = self._take_batch()
        try:
            reply = expect_ok(self._ask(messages=tuple(map(msgspec.to_builtins, batch))))
        except DidaError as problem:
            self.close()
            answers: list[m.Message] = [m.End(self._start.id, "cancelled")]
            answers += (m.Result(each.id, each.number, error=problem) for each in batch if isinstance(each, m.Call))
        else:
            answers = decoding.convert(reply.object.get("messages", []), list[m.ToAttempt])
        for each in answers:
            self._receive(each)

    def _take_batch(self) -> list[m.Message]:
        """Dequeue the messages for one request.

        A storage call ends the batch, because the worker delays its reply for that call's result.
        """
        batch: list[m.Message] = []
        size = 0
        while self._outbox and size < MAX_BATCH_BYTES and not (batch and isinstance(batch[-1], m.Call)):
            batch.append(self._outbox.popleft())
            size += len(msgspec.json.encode(batch[-1]))
        return batch

    def _ask(self, **fields: Any) -> Reply:
        with self._asking:
            if self._is_closed:
                raise Unavailable("the connection to this step's worker is lost")
            request = StepCall(self._ticket, deadline=self._start.deadline, **fields)
            try:
                return self._connection.ask(request, self._start.deadline + REPLY_MARGIN_SECONDS)
            except BaseException:
                self.close()  # the reply may still come, and no other request must get it
                raise

    def close(self) -> None:
        """Close the connection."""
        self._is_closed = True
        self._connection.close()


_channels: WeakSet[EngineChannel] = WeakSet()
_flusher = Flusher()


def start_polling() -> None:
    """Start the thread that polls the worker of each step in this process.

    Also register a fork hook that closes the steps' connections in any forked child.
    """
    Thread(target=_poll, daemon=True).start()
    os.register_at_fork(after_in_child=_close_all)


def _poll() -> None:
    while True:
        sleep(POLL_INTERVAL)
        with suppress(RuntimeError):  # a step has begun or ended while the set was copied
            for channel in list(_channels):
                channel.poll()


def _close_all() -> None:
    for channel in list(_channels):
        channel.close()
