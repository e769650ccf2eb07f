"""What the tests of the line protocols share."""

from __future__ import annotations

from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

from dida.protocols.line_server import LineServerFactory
from tests.support.desk import Desk, Wire


class Transport(StringTransport):
    def getHandle(self):
        return None


class Server:
    """A LineServer with all that is around it."""

    def __init__(self, max_line: int = 200) -> None:
        self.clock = Clock()
        self.desk = Desk()
        self.factory = LineServerFactory(self.desk, self.clock, max_line)
        self.connection = self.factory.buildProtocol(None)
        self.wire = Wire()
        self.connection.makeConnection(self.wire)

    def say(self, *said: str) -> list[str]:
        """What is answered to lines at once."""
        self.connection.dataReceived("".join(f"{line}\r\n" for line in said).encode())
        return self.wire.lines()

    def answers(self) -> list[str]:
        """What is answered once the reactor has turned, so that lines that waited were served."""
        for _ in range(10):
            self.clock.advance(0)
        return self.wire.lines()

    def hang_up(self) -> None:
        self.connection.connectionLost(Failure(ConnectionDone()))


READ = 'ok {} {{"after":{{"1":1}}}}'.format
