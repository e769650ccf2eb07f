"""Applies TLS to the connections of a process that was started with a folder of certificates.

A process is one node, or acts for one person. So its credentials are global: they are set once, before the first
connection. Without a folder, only outgoing connections use TLS, and only if the process has a token that pins a CA.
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
from dida.process.clock import utc
from dida.protocols.access.refusal_log import Refusals
from dida.protocols.connections.dialling import set_option
from dida.protocols.connections.endpoints import HostnameEndpoint
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Auth

if TYPE_CHECKING:
    from dida.protocols.security.credentials import Credentials, FetchedAuthority
    from dida.protocols.security.identity import Identity
    from dida.protocols.security.tokens import Tokens

INSECURE = "DIDA_INSECURE_NETWORK"
"""The environment variable that is equivalent to `--insecure-network`."""
EXPOSED = (
    "would be open to the network, and anyone who can connect would have full access: create certificates"
    " (dida ca init) and pass --tls, listen on 127.0.0.1, or pass --insecure-network"
)
CLIENT_HELLO_TIMEOUT = 5.0
"""The seconds that a new connection has to send its first TLS record, the ClientHello.

An `endpoint` also uses it as the timeout for fetching the CA certificate that the token pins.
"""
MAX_PENDING_HELLOS = 1000
"""The most connections per port that have not sent a complete ClientHello yet. Beyond that, the oldest is aborted."""
MAX_HELLO_BYTES = 4096
"""The most bytes that are buffered for an incomplete ClientHello."""
HELLO_READS_PER_ITERATION = 1
"""How many connections that still owe their ClientHello are read per port in one reactor iteration.

The limit applies only where there is epoll (see `HelloThrottle`).
"""
REVOCATION_INTERVAL = 0.5
"""The seconds between two checks of the open connections for revoked keys and tokens."""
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
"""A cache of the CA certificates that were fetched for this process's token, by the token's pin (a hash of the CA)."""


def use(credentials: Credentials | None, tokens: Tokens | None = None) -> None:
    """Set the TLS credentials for the future connections of this process.

    None clears them, but `mine` loads them again if DIDA_TLS is set. `tokens` are the access tokens that the process's
    ports accept.
    """
    _mine[:] = [credentials] if credentials is not None else []
    _tokens[:] = [tokens] if tokens is not None else []


def tokens() -> Tokens | None:
    """Return the tokens that this process's ports accept, or None if they accept none."""
    return _tokens[0] if _tokens else None


def mine() -> Credentials | None:
    """Return the TLS credentials of this process, or None if it has none.

    If none were set, they are loaded from DIDA_TLS, which names a folder or a certificate in it.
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
    """Return True if listening at this IP address would open a port to the network without TLS.

    The result is False if the user has allowed that with `--insecure-network`.
    """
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
    """Flush the small writes that Twisted's TLS client would otherwise buffer until the next reactor iteration."""
    aggregator = getattr(transport, "_aggregator", None)  # the only public way is to close the connection
    if aggregator is not None:
        aggregator.flush()


def peer_of(transport: Any) -> tuple[Identity | None, str]:
    """Return the identity in the peer's certificate and the hash of its key, or `(None, "")` without a certificate."""
    if (found := transport.getPeerCertificate() if is_secured(transport) else None) is None:
        return None, ""
    from dida.protocols.security.authority import identity_of, key_hash

    certificate = found.to_cryptography()
    return identity_of(certificate), key_hash(certificate.public_key())


def peer_token_tag(transport: Any) -> str:
    """Return the public id (tag) of the worker token for which the peer's certificate was issued.

    Return an empty string if there is no such certificate.
    """
    if (found := transport.getPeerCertificate() if is_secured(transport) else None) is None:
        return ""
    from dida.protocols.security.authority import token_tag_of

    return token_tag_of(found.to_cryptography())


def has_revoked_token(transport: Any) -> bool:
    """Return True if the peer's certificate was issued for a worker token that this process does not accept."""
    tag = peer_token_tag(transport)
    return bool(tag) and tag not in _valid_tags()


def _valid_tags() -> frozenset[str]:
    return _tokens[0].worker_tags(utc().date().isoformat()) if _tokens else frozenset()


def cut_when_revoked(transport: Any, tag: str) -> None:
    """Arrange for a connection in a cluster to be aborted once the worker token with that tag is no longer valid."""
    _revocations.tags[transport] = tag


class _Revocations:
    """Aborts the open connections, incoming and outgoing, of removed machines and of revoked worker tokens."""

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
    """Wrap a server's protocol factory in TLS if this process has credentials, and otherwise return it unchanged."""
    credentials = mine()
    return factory if credentials is None else _server_side()(reactor, factory, credentials)


@cache
def _server_side() -> Any:
    """Return the class of the TLS server factory. It is defined late because it needs OpenSSL, which is optional."""
    from OpenSSL import SSL
    from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol

    class ServerSide(TLSMemoryBIOProtocol):
        def dataReceived(self, data: bytes) -> None:
            """Process received bytes, and send a TCP ACK at once when the handshake is complete.

            A client that uses Nagle's algorithm holds back its first request until then, and a delayed ACK takes 40 ms.
            """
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
            """The connections that have not sent a complete ClientHello yet, oldest first."""
            self.throttle = HelloThrottle(reactor)
            self.refusals = Refusals(reactor)

        def buildProtocol(self, addr: Any) -> Any:
            return _Greeting(self, addr)

        def secured(self, addr: Any) -> Any:
            """Return the TLS protocol for a connection whose ClientHello has arrived, or None to refuse it."""
            inner = self.wrappedFactory.buildProtocol(addr)
            return None if inner is None else self.protocol(self, inner)

    return ServerSides


class _Greeting(Protocol):
    """Handles a new connection until its ClientHello is complete, so that it needs no costly TLS state before then."""

    def __init__(self, factory: Any, addr: Any) -> None:
        self._sides = factory
        self._addr = addr
        self._received = b""

    def connectionMade(self) -> None:
        transport: Any = self.transport
        self._patience = self._sides.reactor.callLater(CLIENT_HELLO_TIMEOUT, transport.abortConnection)
        self._sides.silent[self] = None
        self._descriptor = self._sides.throttle.add(transport)
        if len(self._sides.silent) > MAX_PENDING_HELLOS:
            next(iter(self._sides.silent)).transport.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        """Buffer the first TLS record, and then start TLS.

        A client that does not speak TLS gets an error with advice.
        """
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
        elif len(self._received) > MAX_HELLO_BYTES:
            transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._leave()

    def _leave(self) -> None:
        self._sides.silent.pop(self, None)
        self._sides.throttle.remove(self._descriptor)
        if self._patience.active():
            self._patience.cancel()


@implementer(IReadDescriptor)
class HelloThrottle:
    """Reads new connections a few at a time, so that a flood of them does not delay other work.

    Each reactor iteration reads at most `HELLO_READS_PER_ITERATION` connections. That matters when hundreds are closed
    at once.

    The connections are registered with a second epoll(7), and the reactor watches only its descriptor. That descriptor
    is readable while any connection is. Without epoll, the reactor reads the connections itself.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._ready: Any = select.epoll() if hasattr(select, "epoll") else None
        self._there: dict[int, Any] = {}

    def add(self, transport: Any) -> int:
        """Take over the reading of a connection from the reactor, and return a handle for `remove`."""
        if self._ready is None:
            return -1
        transport.stopReading()
        number: int = transport.fileno()
        self._ready.register(number, select.EPOLLIN)
        self._there[number] = transport
        self._reactor.addReader(self)
        return number

    def remove(self, number: int) -> None:
        """Stop reading the connection with that handle. It may have been closed or removed already."""
        if self._there.pop(number, None) is not None:
            with suppress(OSError):  # a closed one has left by closing
                self._ready.unregister(number)
            if not self._there:
                self._reactor.removeReader(self)

    def doRead(self) -> None:
        for number, _ in self._ready.poll(0, HELLO_READS_PER_ITERATION):
            transport = self._there.get(number)
            why = transport.doRead() if transport is not None else None
            if why is not None:
                self._reactor._disconnectSelectable(transport, why, True)

    def fileno(self) -> int:
        return int(self._ready.fileno())

    def logPrefix(self) -> str:
        return type(self).__name__

    def connectionLost(self, reason: Failure) -> None:
        """Do nothing, since this is called only when the reactor stops, and the process exits with it."""


@implementer(IOpenSSLServerConnectionCreator)
class _Contexts:
    """Creates the server's TLS state for each new connection, using the newest certificate."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def serverConnectionForTLS(self, tlsProtocol: Any) -> Any:
        return _connection(self._credentials.server())


def _connection(context: Any) -> Any:
    from OpenSSL.SSL import Connection

    return Connection(context, None)


# --- the client side ----------------------------------------------------------------------------


def endpoint(reactor: Any, host: str, port: int, auth: bool = True, **options: Any) -> Any:
    """Return a client endpoint for a node. It uses TLS if this process has credentials, or a token that pins a CA.

    Connecting fails with Unreachable, and the reason, if the node cannot be verified. A process that has only a token
    gets Forbidden instead if the node sends another CA's certificate on the first fetch, or does not know the token.

    With `auth`, the process's token, if it has one, is sent in an `auth` line. `options` go to HostnameEndpoint.
    """
    there = HostnameEndpoint(reactor, host.encode(), port, **options)
    credentials = mine()
    if credentials is None and token():
        return _Pinned(reactor, there, Address(host, port), auth)
    return there if credentials is None else _Secured(reactor, there, host, credentials, auth)


def token() -> str:
    """Return the token that this process presents instead of a certificate, or an empty string if it presents none.

    The token in the environment is not used if the process has a certificate, or has called `ignore_token`. Without TLS
    files, it is used only if it pins a CA.
    """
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
    """Make this process ignore the access token in its environment.

    A node without TLS calls this, because a token that it has inherited belongs to another system.
    """
    _ignored.add(_token_source())


def auth_for(transport: Any, secret: str) -> Auth:
    """Return the `auth` request that presents the token `secret` to the node at the other end of `transport`."""
    from dida.protocols.security.proofs import token_for

    return Auth(token_for(peer_of(transport)[0], secret))


@implementer(IStreamClientEndpoint)
class _Pinned:
    """An endpoint that first fetches the CA certificate that the token pins, and then connects with TLS."""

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
        from dida.protocols.security.pinning import fetch_authority, is_ending

        if self._pin not in _fetched or is_ending(_fetched[self._pin].ends):
            pool = self._reactor.getThreadPool()
            pem = await deferToThreadPool(
                self._reactor, pool, fetch_authority, self._address, self._pin, CLIENT_HELLO_TIMEOUT
            )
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
    """A TLS client endpoint, whose `connect` completes only after the handshake and any authentication by token."""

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
    """A temporary client protocol for the TLS handshake and the token, after which the real protocol takes over."""

    def __init__(
        self, reactor: Any, factory: Any, made: Deferred[Any], refusals: list[str], token: str, is_gateway: bool = False
    ) -> None:
        """Create the protocol. `token`, unless it is empty, is presented instead of a certificate."""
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
