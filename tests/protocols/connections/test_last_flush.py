"""What a node has written reaches the other side without another turn of the reactor."""

import socket
import ssl
from contextlib import ExitStack

from twisted.internet.protocol import Factory
from twisted.internet.threads import deferToThread

from dida.process.clock import utc
from dida.protocols.connections import tls
from dida.protocols.connections.last_flush import send_unsent
from dida.protocols.line_client import LineClient, LineClientListener
from dida.protocols.security.authority import create, issue
from dida.protocols.security.credentials import Credentials
from dida.protocols.security.identity import Identity
from dida.protocols.wire.messages import Ping, Write
from tests.support.fakes import the_reactor


async def test_the_requests_of_a_turn_leave_over_tls_and_a_full_socket_is_not_waited_for(tmp_path, monkeypatch):
    create(tmp_path, "dida", utc())
    issue(tmp_path, Identity("dida", "storage", "s1"), utc())
    monkeypatch.setattr(tls, "_mine", [Credentials(tmp_path, "s1")])
    monkeypatch.setattr("dida.protocols.connections.last_flush.FLUSH_TIMEOUT", float("inf"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "s1.pem", tmp_path / "s1.key")
    reactor = the_reactor()

    with ExitStack() as cleanup:
        port = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        port.settimeout(30)
        accepting = deferToThread(lambda: context.wrap_socket(port.accept()[0], server_side=True))
        factory = Factory.forProtocol(lambda: LineClient(reactor, LineClientListener()))
        client = await tls.endpoint(reactor, *port.getsockname()).connect(factory)
        cleanup.callback(client.transport.abortConnection)
        peer = cleanup.enter_context(await accepting)
        peer.settimeout(5)
        lines = cleanup.enter_context(peer.makefile())

        for _ in range(5):
            client.send(Ping(), 60, lambda outcome: None)
        send_unsent(reactor, [client])
        assert [lines.readline() for _ in range(5)] == [f"#{tag} ping\n" for tag in range(1, 6)]

        for _ in range(100):
            client.send(Write("a", "x" * 200_000), 60, lambda outcome: None)
        send_unsent(reactor, [client])
        assert lines.readline().startswith("#6 write a x")
