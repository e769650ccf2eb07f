"""Flow control for streamed responses, so that the gateway writes no faster than a client reads."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

STREAM_STALL_SECONDS = 10.0
"""How long an event stream's write buffer may stay full before its client is disconnected, in seconds."""


@implementer(IPushProducer)
class Backpressure:
    """Tracks whether a connection's write buffer is full. Register it as the producer of a request."""

    def __init__(self, reactor: Any, patience: float | None = None) -> None:
        self._patience = patience
        self._reactor = reactor
        self._is_full = False
        self._waiting: Deferred[None] | None = None

    def room(self) -> Deferred[None]:
        """Wait until the client has read what was written. Fails with Twisted's TimeoutError if it takes long."""
        if not self._is_full:
            return succeed(None)
        self._waiting = Deferred()
        return self._waiting.addTimeout(self._patience or STREAM_STALL_SECONDS, self._reactor)

    def pauseProducing(self) -> None:
        self._is_full = True

    def resumeProducing(self) -> None:
        self._is_full = False
        if self._waiting is not None and not self._waiting.called:
            self._waiting.callback(None)

    def stopProducing(self) -> None:
        """Do nothing: the request has ended, which cancels the wait."""
