"""Connections that are read by turns, because nobody knows yet whose they are."""

from __future__ import annotations

import socket
from typing import Any

from twisted.internet.error import ConnectionDone

from dida.protocols.tls import HELLO_READS_PER_ITERATION, Turns

MANY = 10


class Reactor:
    """What `Turns` needs of a reactor: one descriptor to look at, and an end for connections."""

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

    def __init__(self, turns: Turns) -> None:
        self.mine, self.theirs = socket.socketpair()
        self.read_by_reactor = True
        self._turns = turns
        self._number = turns.add(self)

    def stopReading(self) -> None:
        self.read_by_reactor = False

    def fileno(self) -> int:
        return self.mine.fileno()

    def doRead(self) -> Exception | None:
        return None if self.mine.recv(100) else ConnectionDone()

    def end(self) -> None:
        self.mine.close()
        self._turns.remove(self._number)


def test_hundreds_that_hang_up_at_once_leave_turns_to_others() -> None:
    reactor = Reactor()
    turns = Turns(reactor)
    strangers = [Stranger(turns) for _ in range(MANY)]
    assert reactor.readers == {turns}
    assert not any(stranger.read_by_reactor for stranger in strangers)
    for stranger in strangers:
        stranger.theirs.close()
    for turn in range(1, MANY // HELLO_READS_PER_ITERATION + 1):
        assert reactor.readers, "the reactor comes back as long as there is something to read"
        turns.doRead()
        assert len(reactor.ended) == turn * HELLO_READS_PER_ITERATION
    assert set(reactor.ended) == set(strangers)
    assert not reactor.readers


def test_who_has_sent_something_stays() -> None:
    reactor = Reactor()
    turns = Turns(reactor)
    stranger = Stranger(turns)
    stranger.theirs.send(b"\x16")
    turns.doRead()
    turns.doRead()
    assert reactor.ended == []
    assert reactor.readers == {turns}
    stranger.end()
    stranger.theirs.close()
    assert not reactor.readers
