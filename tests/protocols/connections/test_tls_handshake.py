"""The end of a client's handshake."""

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.protocols.connections.tls import _Hands


def test_a_connection_that_was_given_up_during_its_handshake_is_closed():
    made = Deferred().addErrback(lambda failure: failure.trap(CancelledError))
    hands = _Hands(Clock(), Factory.forProtocol(Protocol), made, [], "")
    hands.makeConnection(StringTransport())
    made.cancel()
    hands.handshakeCompleted()
    assert hands.transport.disconnected
