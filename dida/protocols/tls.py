"""TLS on all connections of a process that was started with a folder of certificates.

A process is one node, or one person's. So what it shows to others belongs to the process, as its user does: it is set
once, before the first connection, and no connection can be made without it. Without a folder nothing changes here.
"""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import (
    IHandshakeListener,
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
    IReadDescriptor,
    ISSLTransport,
    IStreamClientEndpoint,
)
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from dida.base.addresses import Address, is_loopback
from dida.base.permissions import UNKNOWN_TOKEN
from dida.errors import Forbidden, SpeaksHttp, Unreachable, UserError
from dida.protocols.clock import utc
from dida.protocols.dialling import set_option
from dida.protocols.endpoints import HostnameEndpoint
from dida.protocols.refusals import Refusals
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Auth

if TYPE_CHECKING:
    from dida.protocols.security.credentials import Credentials, FetchedAuthority
    from dida.protocols.security.identity import Identity
    from dida.protocols.security.tokens import Tokens

INSECURE = "DIDA_INSECURE_NETWORK"
"""The variable that stands for --insecure-network."""
EXPOSED = (
    "would be open to the network, and anyone who can connect would have full access: create certificates"
    " (dida ca init) and pass --tls, listen on 127.0.0.1, or pass --insecure-network"
)
GREETING = 5.0
"""Time for the first record of a connection to come, in seconds."""
MAX_SILENT = 1000
"""Connections on which it has not come; a further one takes the place of the oldest."""
MAX_HELLO = 4096
"""Bytes of that record."""
AT_ONCE = 1
"""Connections that are read before that, while others wait."""
REVOCATION_INTERVAL = 0.5
"""Seconds between two looks at the revoked keys."""
HELLO = b"\x16"
"""The first byte of a TLS connection."""
REFUSAL = b'error tls-required "use dida shell or openssl s_client"\r\n'
HTTP_REFUSAL = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\nthis port speaks HTTPS\n"
)

_mine: list[Credentials] = []
_tokens: list[Tokens] = []
_ignored: set[str] = set()
_fetched: dict[str, FetchedAuthority] = {}
"""The authority that this process's token names, by its pin."""


def use(credentials: Credentials | None, tokens: Tokens | None = None) -> None:
    """Use these on all connections from now on; None: no TLS. `tokens` are those that count at the ports."""
    _mine[:] = [credentials] if credentials is not None else []
    _tokens[:] = [tokens] if tokens is not None else []


def tokens() -> Tokens | None:
    """Return the tokens that count at the ports of this process, if any do."""
    return _tokens[0] if _tokens else None


def mine() -> Credentials | None:
    """Return the credentials of this process; None if it has none.

    A client that has set none has those that DIDA_TLS names: a folder, or a certificate in it.
    """
    if not _mine and (where := os.environ.get("DIDA_TLS")):
        from dida.protocols.security.credentials import Credentials

        path = Path(where)
        use(Credentials(path, None) if path.is_dir() else Credentials(path.parent, path.stem))
    return _mine[0] if _mine else None


def is_private(transport: Any) -> bool:
    """Return True if a connection has TLS, or comes over loopback."""
    return is_secured(transport) or is_loopback(getattr(transport.getPeer(), "host", ""))


def is_exposed(address: str) -> bool:
    """Return True if a port at this IP address would be open to the network, unprotected, and not on purpose."""
    return not (is_loopback(address) or mine() is not None or os.environ.get(INSECURE))


def is_secured(transport: Any) -> bool:
    """Return True if what is written to the transport is encrypted."""
    return bool(ISSLTransport.providedBy(transport))


def close(transport: Any) -> None:
    """Send what is left and close, without waiting for the other side to confirm the end of TLS."""
    transport.loseConnection()
    if is_secured(transport):
        transport.transport.loseConnection()


def flush(transport: Any) -> None:
    """Pass on to TCP the small writes that Twisted collects for one turn on the client side of TLS."""
    aggregator = getattr(transport, "_aggregator", None)  # the only public way is to close the connection
    if aggregator is not None:
        aggregator.flush()


def peer_of(transport: Any) -> tuple[Identity | None, str]:
    """Return the identity in the other side's certificate and the hash of its key; nothing if it has shown none."""
    if (found := transport.getPeerCertificate() if is_secured(transport) else None) is None:
        return None, ""
    from dida.protocols.security.authority import identity_of, key_hash

    certificate = found.to_cryptography()
    return identity_of(certificate), key_hash(certificate.public_key())


def peer_token_tag(transport: Any) -> str:
    """Return the tag of the worker token on which the other side's certificate depends; empty if there is none."""
    if (found := transport.getPeerCertificate() if is_secured(transport) else None) is None:
        return ""
    from dida.protocols.security.authority import token_tag_of

    return token_tag_of(found.to_cryptography())


def has_revoked_token(transport: Any) -> bool:
    """Return True if the other side's certificate depends on a token that is not valid here."""
    tag = peer_token_tag(transport)
    return bool(tag) and tag not in _valid_tags()


def _valid_tags() -> frozenset[str]:
    return _tokens[0].worker_tags(utc().date().isoformat()) if _tokens else frozenset()


def cut_when_revoked(transport: Any, tag: str) -> None:
    """Cut a connection within a cluster once the worker token with that tag is no longer valid."""
    _revocations.tags[transport] = tag


class _Revocations:
    """Cuts the open connections, in both directions, of removed machines and of revoked worker tokens."""

    def __init__(self) -> None:
        self.tags: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self._keys: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        self._seen: frozenset[str] | None = None

    def watch(self, reactor: Any, transport: Any) -> None:
        if (credentials := mine()) is None or (revoked := credentials.revoked) is None:
            return
        if (key := peer_of(transport)[1]) and key not in revoked:  # one that was removed before gets told so
            self._keys[transport] = key
        if _tokens and (tag := peer_token_tag(transport)):
            self.tags[transport] = tag
        if self._seen is None:
            self._seen = frozenset()
            self._check(reactor, credentials)

    def _check(self, reactor: Any, credentials: Credentials) -> None:
        reactor.callLater(REVOCATION_INTERVAL, self._check, reactor, credentials)
        if (revoked := credentials.revoked or frozenset()) != self._seen:
            self._seen = revoked
            _cut(self._keys, lambda key: key in revoked)
        if self.tags:
            valid = _valid_tags()
            _cut(self.tags, lambda tag: tag not in valid)


def _cut(watched: WeakKeyDictionary[Any, str], is_revoked: Callable[[str], bool]) -> None:
    for transport in [each for each, value in watched.items() if is_revoked(value)]:
        del watched[transport]
        if transport.connected:
            transport.abortConnection()


_revocations = _Revocations()


# --- the server side ----------------------------------------------------------------------------


def secured(reactor: Any, factory: Any) -> Any:
    """Return the factory for the connections to a port of this process: with TLS, if it has credentials."""
    credentials = mine()
    return factory if credentials is None else _server_side()(reactor, factory, credentials)


@cache
def _server_side() -> Any:
    """Return the factory's class: it needs OpenSSL, which not everybody has installed."""
    from OpenSSL import SSL
    from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol

    class ServerSide(TLSMemoryBIOProtocol):
        def dataReceived(self, data: bytes) -> None:
            """Confirm at once what ends the client's handshake: clients that follow Nagle's rule wait for that with
            their first request, and the kernel would take 40 ms."""
            super().dataReceived(data)
            if self._handshakeDone:
                cast(Any, self).dataReceived = super().dataReceived
                _revocations.watch(cast(Any, self).factory.reactor, self)
                if hasattr(socket, "TCP_QUICKACK"):
                    set_option(cast(Any, self.transport).getHandle(), socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)

        def connectionLost(self, reason: Failure = connectionDone) -> None:
            side: Any = self
            if not self._handshakeDone and side._reason is not None and side._reason.type is SSL.Error:
                why = ", ".join(each[-1] for each in side._reason.value.args[0])
                side.factory.refusals.log(side.getPeer(), f"the TLS handshake has failed: {why}")
            if not self._handshakeDone:  # else Twisted reads on, and a cycle of its Failure keeps 70 KiB for long
                self._lostTLSConnection = True
            super().connectionLost(reason)

    class ServerSides(TLSMemoryBIOFactory):
        noisy = False
        protocol = ServerSide

        def __init__(self, reactor: Any, factory: Any, credentials: Credentials) -> None:
            super().__init__(_Contexts(credentials), False, factory, reactor)
            self.reactor = reactor
            self.silent: dict[_Greeting, None] = {}
            """Connections on which no whole hello has come, the oldest first."""
            self.turns = Turns(reactor)
            self.refusals = Refusals(reactor)

        def buildProtocol(self, addr: Any) -> Any:
            return _Greeting(self, addr)

        def secured(self, addr: Any) -> Any:
            """Return the protocol for a connection on which a hello has come."""
            inner = self.wrappedFactory.buildProtocol(addr)
            return None if inner is None else self.protocol(self, inner)

    return ServerSides


class _Greeting(Protocol):
    """A connection until its hello is complete: until then it costs next to nothing."""

    def __init__(self, factory: Any, addr: Any) -> None:
        self._sides = factory
        self._addr = addr
        self._received = b""

    def connectionMade(self) -> None:
        transport: Any = self.transport
        self._patience = self._sides.reactor.callLater(GREETING, transport.abortConnection)
        self._sides.silent[self] = None
        self._turn = self._sides.turns.add(transport)
        if len(self._sides.silent) > MAX_SILENT:
            next(iter(self._sides.silent)).transport.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        """Wait for the first record, whose length is in its header; tell who does not speak TLS how to."""
        self._received += data
        transport: Any = self.transport
        if self._received[:1] != HELLO:
            self._sides.refusals.log(self._addr, "it does not speak TLS")
            transport.write(HTTP_REFUSAL if b" HTTP/1." in data else REFUSAL)
            transport.loseConnection()
        elif len(self._received) >= 5 + int.from_bytes(self._received[3:5] or b"\xff\xff", "big"):
            self._leave()
            secured = self._sides.secured(self._addr)
            if secured is None:
                transport.abortConnection()
                return
            transport.protocol = secured
            transport.startReading()
            secured.makeConnection(transport)
            secured.dataReceived(self._received)
        elif len(self._received) > MAX_HELLO:
            transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._leave()

    def _leave(self) -> None:
        self._sides.silent.pop(self, None)
        self._sides.turns.remove(self._turn)
        if self._patience.active():
            self._patience.cancel()


@implementer(IReadDescriptor)
class Turns:
    """Reads connections by turns, `AT_ONCE` each time: when hundreds are cut at once, nobody waits for all of them.

    The reactor sees one descriptor, that of a second epoll(7), and comes back as long as there is something to
    read on any of them. Without epoll the reactor reads them itself.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._ready: Any = select.epoll() if hasattr(select, "epoll") else None
        self._there: dict[int, Any] = {}

    def add(self, transport: Any) -> int:
        """Read a connection from now on; return what `remove` needs."""
        if self._ready is None:
            return -1
        transport.stopReading()
        number: int = transport.fileno()
        self._ready.register(number, select.EPOLLIN)
        self._there[number] = transport
        self._reactor.addReader(self)
        return number

    def remove(self, number: int) -> None:
        """Read it no more. It may be closed, and removed already."""
        if self._there.pop(number, None) is not None:
            with suppress(OSError):  # a closed one has left by closing
                self._ready.unregister(number)
            if not self._there:
                self._reactor.removeReader(self)

    def doRead(self) -> None:
        for number, _ in self._ready.poll(0, AT_ONCE):
            transport = self._there.get(number)
            why = transport.doRead() if transport is not None else None
            if why is not None:
                self._reactor._disconnectSelectable(transport, why, True)

    def fileno(self) -> int:
        return int(self._ready.fileno())

    def logPrefix(self) -> str:
        return type(self).__name__

    def connectionLost(self, reason: Failure) -> None:
        """The reactor ends, and the process with it."""


@implementer(IOpenSSLServerConnectionCreator)
class _Contexts:
    """Gives each new connection the context of the newest certificate."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def serverConnectionForTLS(self, tlsProtocol: Any) -> Any:
        return _connection(self._credentials.server())


def _connection(context: Any) -> Any:
    from OpenSSL.SSL import Connection

    return Connection(context, None)


# --- the client side ----------------------------------------------------------------------------


def endpoint(reactor: Any, host: str, port: int, auth: bool = True, **options: Any) -> Any:
    """Return the endpoint of a node, which connects with TLS if this process has credentials.

    Unreachable, with the reason, if the node is not what it should be. `options`: those of HostnameEndpoint.
    `auth`: send the token, if there is one, as a line.
    """
    there = HostnameEndpoint(reactor, host.encode(), port, **options)
    credentials = mine()
    if credentials is None and token():
        return _Pinned(reactor, there, Address(host, port), auth)
    return there if credentials is None else _Secured(reactor, there, host, credentials, auth)


def token() -> str:
    """Return the token that this process shows in place of a certificate; empty if it has none."""
    credentials = mine()
    source = _token_source()
    if not source or source in _ignored or (credentials is not None and credentials.name is not None):
        return ""
    from dida.protocols.security.pinning import pin_in
    from dida.protocols.security.variables import secret_from

    secret = secret_from("DIDA_TOKEN").strip()
    return secret if credentials is not None or pin_in(secret) else ""


def _token_source() -> str:
    return os.environ.get("DIDA_TOKEN") or os.environ.get("DIDA_TOKEN_FILE", "")


def ignore_token() -> None:
    """Keep a node without TLS from using an inherited token, which belongs to another system."""
    _ignored.add(_token_source())


def auth_for(transport: Any, secret: str) -> Auth:
    """Return the request that shows a token to the node at the other side."""
    from dida.protocols.security.proofs import token_for

    return Auth(token_for(peer_of(transport)[0], secret))


@implementer(IStreamClientEndpoint)
class _Pinned:
    """Connects with TLS, after fetching the authority that the token names."""

    def __init__(self, reactor: Any, endpoint: HostnameEndpoint, address: Address, auth: bool) -> None:
        from dida.protocols.security.client import require_tls
        from dida.protocols.security.pinning import pin_in

        require_tls()
        self._reactor = reactor
        self._endpoint = endpoint
        self._address = address
        self._auth = auth
        self._pin = pin_in(token())

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        return Deferred.fromCoroutine(self._connect(protocolFactory))

    async def _connect(self, factory: Any) -> Any:
        from twisted.internet.threads import deferToThreadPool

        from dida.protocols.security.credentials import FetchedAuthority
        from dida.protocols.security.pinning import fetch_authority

        if self._pin not in _fetched:
            pool = self._reactor.getThreadPool()
            pem = await deferToThreadPool(self._reactor, pool, fetch_authority, self._address, self._pin, GREETING)
            _fetched[self._pin] = FetchedAuthority(pem)
        there = _Secured(self._reactor, self._endpoint, self._address.host, _fetched[self._pin], self._auth)
        try:
            return await there.connect(factory)
        except Unreachable as problem:
            if UNKNOWN_TOKEN in str(problem):
                raise Forbidden(UNKNOWN_TOKEN) from None
            raise


@implementer(IStreamClientEndpoint)
class _Secured:
    """Connects, and is done when both sides have shaken hands."""

    def __init__(
        self,
        reactor: Any,
        endpoint: HostnameEndpoint,
        host: str,
        credentials: Credentials | FetchedAuthority,
        auth: bool,
    ) -> None:
        self._reactor = reactor
        self._auth = auth
        self._endpoint = endpoint
        self._host = host
        self._credentials = credentials

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        from twisted.protocols.tls import TLSMemoryBIOFactory

        refusals: list[str] = []
        try:
            context = self._credentials.client(self._host, refusals.append)
            secret = token() if self._auth else ""
        except UserError as problem:  # its files are just being replaced
            return fail(Unreachable(str(problem)))
        made: Deferred[Any] = Deferred(lambda deferred: connecting.cancel())
        hands = _Hands(self._reactor, protocolFactory, made, refusals, secret, is_gateway=not self._auth)
        inner: Any = Factory.forProtocol(cast(Any, lambda: hands))
        inner.noisy = False
        connecting: Deferred[Any] = self._endpoint.connect(
            TLSMemoryBIOFactory(cast(Any, _Context(context)), True, inner, self._reactor)
        )
        connecting.addErrback(hands.give_up)
        return made


@implementer(IOpenSSLClientConnectionCreator)
class _Context:
    def __init__(self, context: Any) -> None:
        self._context = context

    def clientConnectionForTLS(self, tlsProtocol: Any) -> Any:
        return _connection(self._context)


@implementer(IHandshakeListener)
class _Hands(Protocol):
    """Stands for the protocol until it is known who is at the other end, and that one knows who this is."""

    def __init__(
        self, reactor: Any, factory: Any, made: Deferred[Any], refusals: list[str], token: str, is_gateway: bool = False
    ) -> None:
        """`token`: what is shown in place of a certificate; empty: nothing."""
        self._reactor = reactor
        self._factory = factory
        self._made = made
        self._refusals = refusals
        self._token = token
        self._is_gateway = is_gateway
        self._reply = b""

    def handshakeCompleted(self) -> None:
        if refusal := self._refusal():
            self._refusals.append(refusal)
            cast(Any, self.transport).abortConnection()
        elif self._token:
            cast(Any, self.transport).write(grammar.encode(auth_for(self.transport, self._token)) + b"\r\n")
        else:
            self._hand_over()

    def _refusal(self) -> str:
        if self._is_gateway and peer_token_tag(self.transport):
            return "it is a worker, not a gateway"
        if _tokens and has_revoked_token(self.transport):
            return "the worker's token has been revoked, or has expired"
        return ""

    def dataReceived(self, data: bytes) -> None:
        """Read the reply to the token."""
        if self._refusals:
            return
        self._reply += data
        if self._reply.startswith(b"ok") and self._reply.endswith(b"\n"):
            self._hand_over()
        elif b"\n" in self._reply:
            self._refusals.append(self._reply.decode(errors="replace").strip())
            cast(Any, self.transport).abortConnection()

    def _hand_over(self) -> None:
        transport: Any = self.transport
        if self._made.called:  # the caller gave up during the handshake
            transport.abortConnection()
            return
        _revocations.watch(self._reactor, transport)
        protocol = self._factory.buildProtocol(transport.getPeer())
        transport.wrappedProtocol = protocol
        protocol.makeConnection(transport)
        self._made.callback(protocol)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        kind = SpeaksHttp if self._reply.startswith(b"HTTP/") else Unreachable
        self.give_up(Failure(kind(self._refusals[0])) if self._refusals else reason)

    def give_up(self, reason: Failure) -> None:
        if not self._made.called:
            self._made.errback(reason)
