"""Serves a worker's work log to `dida up` and `dida logs --follow`.

A follower keeps one `worklog` request open. Events are recorded only while there is such a request, and for some
seconds after it. They wait in one bounded buffer, so a slow follower misses some and delays nobody.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from threading import Lock
from typing import Any

from msgspec.structs import asdict
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater

from dida.protocols.wire.flows import page
from dida.protocols.wire.logs import ReadWorkLog
from dida.protocols.wire.messages import Ok, Reply
from dida.protocols.wire.work_events import WorkEvent, WorkPage

RECORDING_LINGER_SECONDS = 10.0
FINAL_READ_SECONDS = 0.2
"""How many seconds `await_last_read` delays a worker's exit, so that followers can fetch its last events."""
MAX_BUFFER_BYTES = 4 * 1024 * 1024
EVENT_BYTES = 200
"""The fixed overhead that each event counts towards MAX_BUFFER_BYTES, besides its texts."""


class WorkFeed:
    """Buffers a worker's recent work log events for clients that follow the log. Any thread may call `add`."""

    def __init__(self, reactor: Any, incarnation: str) -> None:
        self.is_followed = False
        self._reactor = reactor
        self._incarnation = incarnation
        self._recordings = 0
        self._lock = Lock()
        self._events: deque[WorkEvent] = deque()
        self._bytes = 0
        self._next = 0
        self._must_wake = False
        self._waiting: set[Deferred[None]] = set()
        self._expiry: IDelayedCall | None = None

    def add(self, event: WorkEvent) -> None:
        """Record an event."""
        with self._lock:
            self._events.append(event)
            self._next += 1
            self._bytes += _size(event)
            while self._bytes > MAX_BUFFER_BYTES:
                self._bytes -= _size(self._events.popleft())
            must_wake, self._must_wake = self._must_wake, False
        if must_wake:
            self._reactor.callFromThread(self.flush)

    def read(self, request: ReadWorkLog) -> Deferred[Reply]:
        """Answer a long poll when there are new events, or at its deadline. A new follower gets its offset at once."""
        self.is_followed = True
        self._cancel_expiry()
        with self._lock:
            is_known = request.recording == self._recording
            after = min(request.after, self._next) if is_known else self._next
            must_wait = is_known and after == self._next
            self._must_wake |= must_wait
        woken: Deferred[None] = Deferred()
        self._waiting.add(woken)
        woken.addTimeout(request.deadline, self._reactor, lambda result, seconds: None)
        reply = woken.addBoth(self._on_woken, woken).addCallback(lambda result: self._reply(after))
        if not must_wait:
            woken.callback(None)
        return reply

    def flush(self) -> None:
        """Answer all pending `worklog` requests now."""
        for woken in list(self._waiting):
            if not woken.called:
                woken.callback(None)

    def await_last_read(self, result: Reply) -> Deferred[Reply]:
        """Return `result` after a short delay in which followers can fetch the last events, if there are any."""
        return deferLater(self._reactor, FINAL_READ_SECONDS, lambda: result) if self._events else succeed(result)

    def stop(self) -> None:
        """Stop recording, and discard the buffered events."""
        self.flush()
        self._cancel_expiry()
        self.is_followed = False
        self._recordings += 1
        with self._lock:
            self._events.clear()
            self._bytes = 0

    @property
    def _recording(self) -> str:
        return f"{self._incarnation}.{self._recordings}"

    def _on_woken(self, result: Any, woken: Deferred[None]) -> Any:
        self._waiting.remove(woken)
        if not self._waiting:
            self._expiry = self._reactor.callLater(RECORDING_LINGER_SECONDS, self.stop)
        return result

    def _cancel_expiry(self) -> None:
        if self._expiry is not None and self._expiry.active():
            self._expiry.cancel()

    def _reply(self, after: int) -> Reply:
        with self._lock:
            unread = list(islice(reversed(self._events), self._next - after))[::-1]
            first = self._next - len(unread)
        events = list(page(unread))
        more = len(events) < len(unread)
        return Ok((), asdict(WorkPage(self._recording, first + len(events), events, first - after, more)))


def _size(event: WorkEvent) -> int:
    return EVENT_BYTES + len(event.text) + len(event.traceback) + len(event.logged_traceback)
