"""Who may do what on a port with TLS, and how long somebody may stay there who has not shown who it is.

A node or person shows a certificate, or a token by `auth TOKEN`. Before that only verbs that need no permission get a
reply, 4 KiB are read, and the connection is cut after some seconds: slow handshakes count, too. So nobody who is not
known can fill a node's memory or its table of connections. `dida.protocols.accounts` has the gate without TLS.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from dida.base.permissions import EVERYTHING, NOTHING, UNKNOWN_TOKEN, Permission, granted
from dida.errors import FORBIDDEN
from dida.protocols import tls
from dida.protocols.clock import utc
from dida.protocols.wire.messages import Error, Ok, Reply, Request, verb_of

if TYPE_CHECKING:
    from dida.protocols.security.identity import Identity
    from dida.protocols.security.tokens import Token, Tokens

PATIENCE = 5.0
"""Time to show a certificate or a token, in seconds."""
MAX_BYTES = 4096
"""Bytes that are read before."""
MAX_STRANGERS = 200
"""Connections from one address, of those that have shown nothing yet."""
ALL_STRANGERS = 256
"""The same from all addresses: an unfinished handshake takes 70 KiB."""
LOOK_AGAIN = 2.0
"""Time for which a token that was valid counts as valid, in seconds."""


class Caller(NamedTuple):
    """The client of an HTTP request."""

    granted: frozenset[Permission]
    name: str = ""
    """That of its token; empty if it has shown none."""
    token: str = ""
    account: str = ""
    """The local account, if that is what limits it."""


def is_revoked(key: str) -> bool:
    """Return True for the hash of a key whose machine has been removed from the cluster."""
    return (mine := tls.mine()) is not None and key in (mine.revoked or ())


class Gate:
    """The rules of one port."""

    def __init__(self, clock: IReactorTime, cluster: str, tokens: Tokens | None) -> None:
        """`cluster`: that of the certificates that count; `tokens`: None if only certificates do."""
        self.clock = clock
        self.cluster = cluster
        self.tokens = tokens
        self.strangers: dict[str, dict[Visit, None]] = {}
        """By address, the one that has been there longest first."""

    def enter(self, connection: Any) -> Visit | None:
        """Let somebody in. Return None if their requests need no checks."""
        host = str(getattr(connection.transport.getPeer(), "host", ""))
        visit = Visit(self, connection, host)
        self._add_stranger(visit, host)
        return visit

    def _add_stranger(self, visit: Visit, host: str) -> None:
        """If too many have shown nothing yet, the first of the address that has most must go."""
        there = self.strangers.setdefault(host, {})
        there[visit] = None
        if len(there) > MAX_STRANGERS:
            next(iter(there)).turn_away()
        elif sum(map(len, self.strangers.values())) > ALL_STRANGERS:
            most = max(self.strangers.values(), key=len)
            next(iter(most)).turn_away()

    def shown(self, transport: Any, authorization: str) -> Caller:
        """Return who the client of an HTTP request is: by `Bearer TOKEN`, or else by its certificate."""
        scheme, _, secret = (part.strip() for part in authorization.partition(" "))
        if scheme.lower() == "bearer" and self.tokens and (token := self.tokens.find(secret, utc().date().isoformat())):
            return Caller(granted(token.permission), token.name, secret)
        identity = self.identity(transport)
        return Caller(identity.permissions if identity is not None else NOTHING)

    def identity(self, transport: Any) -> Identity | None:
        """Return who the certificate of the other side is of; None if there is none of this cluster."""
        identity, key = tls.peer_of(transport)
        if tls.has_revoked_token(transport):
            return None
        return identity if identity is not None and identity.cluster == self.cluster and not is_revoked(key) else None

    def find(self, token: str) -> Token | None:
        """Return the line of a token that is valid now."""
        return self.tokens.find(token, utc().date().isoformat()) if self.tokens is not None else None

    def permissions(self, token: str) -> frozenset[Permission] | None:
        """Return what a token allows now; None if nothing."""
        return self.tokens.permissions(token, utc().date().isoformat()) if self.tokens is not None else None


class Visit:
    """Somebody on a connection."""

    def __init__(self, gate: Gate, connection: Any, host: str) -> None:
        self.granted = NOTHING
        self.identity: Identity | None = None
        """Of its certificate, if it has shown one."""
        self.key = ""
        """The hash of that certificate's key."""
        self.farewell = ""
        """What it is told if it is turned away. Nothing can be sent before the handshake."""
        self._gate = gate
        self._connection = connection
        self._host = host
        self._read = 0
        self._token = ""
        self._token_name = ""
        self._token_seen = 0.0
        self._patience: IDelayedCall | None = gate.clock.callLater(PATIENCE, connection.turn_away)

    def turn_away(self) -> None:
        """End the connection at once: others wait."""
        self.leave()
        self._connection.transport.abortConnection()

    def take(self, count: int) -> bool:
        """Note that so many bytes have come; False if they are too many for somebody who has shown nothing."""
        self._read += count
        return self._patience is None or self._read <= MAX_BYTES

    def look(self) -> None:
        """See whether there is a certificate, now that both sides have shaken hands."""
        self.farewell = "authentication timed out"
        self.identity = self._gate.identity(self._connection.transport)
        self.key = tls.peer_of(self._connection.transport)[1]
        if self.identity is not None:
            self._grant(EVERYTHING if self._is_own_machine(self.identity) else self.identity.permissions)

    def _is_own_machine(self, identity: Identity) -> bool:
        """A worker machine administers its own nodes, which have its key, and no others."""
        from dida.protocols.security.authority import key_hash

        mine = tls.mine()
        return identity.kind == "machine" and mine is not None and key_hash(mine.certificate.public_key()) == self.key

    def _grant(self, permissions: frozenset[Permission]) -> None:
        self.granted = permissions
        self.leave()

    def leave(self) -> None:
        """It is a stranger no more, or gone."""
        if self._patience is not None:
            if self._patience.active():
                self._patience.cancel()
            self._patience = None
            there = self._gate.strangers[self._host]
            del there[self]
            if not there:
                del self._gate.strangers[self._host]

    def show(self, token: str) -> Reply:
        """Take a token."""
        found = self._gate.find(token)
        if found is None:
            return Error(FORBIDDEN, (UNKNOWN_TOKEN,))
        if found.is_for_workers:
            tls.cut_when_revoked(self._connection.transport, found.tag)
        self._token, self._token_seen = token, self._gate.clock.seconds()
        self._token_name = found.name
        self._grant(granted(found.permission))
        return Ok()

    @property
    def token(self) -> Token | None:
        """The token that it has shown, while that is valid."""
        return self._gate.find(self._token) if self._token else None

    @property
    def description(self) -> str:
        """Who the client is, for the log. A token keeps its name after it is revoked."""
        if self._token:
            return f"the token {self._token_name}"
        return str(self.identity or "a client without a valid certificate or token")

    @property
    def _kind(self) -> str:
        return self.identity.kind if self.identity is not None else ""

    def refusal(self, request: Request) -> Error | None:
        """Return why a request is not carried out; None if it may be."""
        kind = type(request)
        if self._token and self._gate.clock.seconds() - self._token_seen > LOOK_AGAIN:
            self._token_seen = self._gate.clock.seconds()
            self.granted = self._gate.permissions(self._token) or NOTHING
        if kind.permission in self.granted:
            if kind.only_from and Permission.ADMIN not in self.granted and self._kind != kind.only_from:
                return Error(FORBIDDEN, (f"{verb_of(kind)} is for {kind.only_from}s, not for {self.identity}",))
            mine = self.identity.id if self.identity is not None else ""
            if not kind.speaks_for or getattr(request, kind.speaks_for) == mine:
                return None
            return Error(FORBIDDEN, (f"the certificate of {mine} cannot act for other nodes",))
        verb, needed = verb_of(kind), kind.permission
        if is_revoked(self.key):
            text = "this machine has been removed from the cluster: join again with a new invitation"
            return Error(FORBIDDEN, (text,), {"removed": True})
        if self.granted != NOTHING:
            return Error(FORBIDDEN, (f"{verb} needs the permission {needed}",))
        if self._token or tls.has_revoked_token(self._connection.transport):
            return Error(FORBIDDEN, (UNKNOWN_TOKEN,))
        how = "a certificate of the cluster" if needed is Permission.NODE else "auth TOKEN, or a certificate"
        return Error(FORBIDDEN, (f"{verb} needs the permission {needed}: authenticate with {how}",))
