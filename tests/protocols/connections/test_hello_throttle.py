"""Connections that are read a few at a time, because nobody knows yet whose they are."""

from __future__ import annotations

import socket
from typing import Any

from twisted.internet.error import ConnectionDone

from dida.protocols.connections.tls import HELLO_READS_PER_ITERATION, HelloThrottle

MANY = 10


class Reactor:
    """What `HelloThrottle` needs of a reactor: one descriptor to look at, and an end for connections."""

    def __init__(self) -> None:
        self.readers: set[Any] = set()
        self.ended: list[Any] = []

    def addReader(self, reader: Any) -> None:
        self.readers.add(reader)

    def removeReader(self, reader: Any) -> None:
        self.readers.discard(reader)

    def _disconnectSelectable(self, transport: Any, why: Exception, is_read: bool) -> None:
        self.ended.append(transport)
        transport.end()


class Stranger:
    """A connection whose other end hangs up."""

    def __init__(self, throttle: HelloThrottle) -> None:
        self.mine, self.theirs = socket.socketpair()
        self.read_by_reactor = True
        self._throttle = throttle
        self._number = throttle.add(self)

    def stopReading(self) -> None:
        self.read_by_reactor = False

    def fileno(self) -> int:
        return self.mine.fileno()

    def doRead(self) -> Exception | None:
        return None if self.mine.recv(100) else ConnectionDone()

    def end(self) -> None:
        self.mine.close()
        self._throttle.remove(self._number)


def test_hundreds_that_hang_up_at_once_leave_time_to_others() -> None:
    reactor = Reactor()
    throttle = HelloThrottle(reactor)
    strangers = [Stranger(throttle) for _ in range(MANY)]
    assert reactor.readers == {throttle}
    assert not any(stranger.read_by_reactor for stranger in strangers)
    for stranger in strangers:
        stranger.theirs.close()
    for iteration in range(1, MANY // HELLO_READS_PER_ITERATION + 1):
        assert reactor.readers, "the reactor comes back as long as there is something to read"
        throttle.doRead()
        assert len(reactor.ended) == iteration * HELLO_READS_PER_ITERATION
    assert set(reactor.ended) == set(strangers)
    assert not reactor.readers


def test_who_has_sent_something_stays() -> None:
    reactor = Reactor()
    throttle = HelloThrottle(reactor)
    stranger = Stranger(throttle)
    stranger.theirs.send(b"\x16")
    throttle.doRead()
    throttle.doRead()
    assert reactor.ended == []
    assert reactor.readers == {throttle}
    stranger.end()
    stranger.theirs.close()
    assert not reactor.readers
