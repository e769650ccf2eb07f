"""Authentication and authorization on a TLS port, with limits on clients that have not authenticated (*strangers*).

A node or person presents a certificate, or a token with `auth TOKEN`. Until then, only verbs that need no permission
are served, at most 4 KiB are read, and the connection is closed after a few seconds, including the time for the
handshake. So unknown clients cannot exhaust a node's memory or connections. `dida.protocols.access.accounts` controls
ports without TLS.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, NamedTuple

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from dida.base.permissions import (
    ACCESS_BY_OPTION,
    EVERYTHING,
    NOTHING,
    UNKNOWN_TOKEN,
    Permission,
    account_refusal,
    granted,
)
from dida.errors import FORBIDDEN
from dida.process.clock import utc
from dida.protocols.connections import tls
from dida.protocols.wire.messages import Error, Ok, Reply, Request, verb_of

if TYPE_CHECKING:
    from dida.protocols.security.identity import Identity
    from dida.protocols.security.tokens import Token, Tokens

AUTHENTICATION_TIMEOUT = 5.0
"""The seconds that a client has to present a certificate or a token."""
MAX_UNAUTHENTICATED_BYTES = 4096
"""The most bytes that a client may send before it has authenticated."""
MAX_STRANGERS_PER_ADDRESS = 200
"""The most unauthenticated connections from one address."""
MAX_STRANGERS_IN_TOTAL = 256
"""The most unauthenticated connections from all addresses together. An unfinished handshake takes 70 KiB."""
TOKEN_RECHECK_SECONDS = 2.0
"""The seconds for which a connection's token is trusted before it is validated again."""


class Caller(NamedTuple):
    """The client of an HTTP request."""

    granted: frozenset[Permission]
    name: str = ""
    """The name of the client's token, or empty if it presented no valid one."""
    token: str = ""
    account: str = ""
    """The client's local account, if that determines its permissions.

    It is empty for root and for DIDA's own account, and `EVERYBODY` if the account is unknown.
    """

    def form_of(self, request: Request) -> Request:
        """Return the request that a gateway sends for this client, since nodes see only the gateway's role."""
        is_limited = Permission.RUNNER in self.granted and Permission.ADMIN not in self.granted
        return request.for_runner() if is_limited else request


def is_revoked(key: str) -> bool:
    """Return True for the hash of a key whose machine has been removed from the cluster."""
    return (mine := tls.mine()) is not None and key in (mine.revoked or ())


def has_roles_from_option() -> bool:
    """Return True if this process was started by hand, so that `--access` gives the roles of local accounts."""
    return bool(os.environ.get(ACCESS_BY_OPTION))


def refusal_of(account: str, needed: Permission) -> str:
    """Return why this process refuses a local account, and what would admit it."""
    return account_refusal(account, needed, has_roles_from_option())


class Gate:
    """Authenticates the clients of one port, and limits its unauthenticated connections."""

    def __init__(self, clock: IReactorTime, cluster: str, tokens: Tokens | None) -> None:
        """Accept the certificates of `cluster`, and also `tokens` unless that is None."""
        self.clock = clock
        self.cluster = cluster
        self.tokens = tokens
        self.strangers: dict[str, dict[Visit, None]] = {}
        """The unauthenticated connections by client address (in an `AccountGate`, by account), oldest first."""

    def enter(self, connection: Any) -> Visit | None:
        """Register a new connection and return its `Visit`, or None if its requests need no permission checks."""
        host = str(getattr(connection.transport.getPeer(), "host", ""))
        visit = Visit(self, connection, host)
        self._add_stranger(visit, host)
        return visit

    def _add_stranger(self, visit: Visit, host: str) -> None:
        """Register an unauthenticated connection. If there are too many, drop the oldest of the busiest address."""
        there = self.strangers.setdefault(host, {})
        there[visit] = None
        if len(there) > MAX_STRANGERS_PER_ADDRESS:
            next(iter(there)).turn_away()
        elif sum(map(len, self.strangers.values())) > MAX_STRANGERS_IN_TOTAL:
            most = max(self.strangers.values(), key=len)
            next(iter(most)).turn_away()

    def shown(self, transport: Any, authorization: str) -> Caller:
        """Authenticate an HTTP request by its `Bearer TOKEN` header, or else by the client's certificate."""
        scheme, _, secret = (part.strip() for part in authorization.partition(" "))
        if scheme.lower() == "bearer" and self.tokens and (token := self.tokens.find(secret, utc().date().isoformat())):
            return Caller(granted(token.permission), token.name, secret)
        identity = self.identity(transport)
        return Caller(identity.permissions if identity is not None else NOTHING)

    def identity(self, transport: Any) -> Identity | None:
        """Return the identity in the peer's certificate, or None if it has no unrevoked certificate of this cluster."""
        identity, key = tls.peer_of(transport)
        if tls.has_revoked_token(transport):
            return None
        return identity if identity is not None and identity.cluster == self.cluster and not is_revoked(key) else None

    def find(self, token: str) -> Token | None:
        """Return a token's entry in the token file, or None if the token is not valid now."""
        return self.tokens.find(token, utc().date().isoformat()) if self.tokens is not None else None

    def permissions(self, token: str) -> frozenset[Permission] | None:
        """Return the permissions that a token grants now, or None if it is not valid."""
        return self.tokens.permissions(token, utc().date().isoformat()) if self.tokens is not None else None


class Visit:
    """The authentication state and the permissions of one connection."""

    def __init__(self, gate: Gate, connection: Any, host: str) -> None:
        self.granted = NOTHING
        self.identity: Identity | None = None
        """The identity in the client's certificate, if it has presented a valid one."""
        self.key = ""
        """The hash of the public key in the client's certificate."""
        self.farewell = ""
        """The error message for the client if it is rejected. Empty before the handshake, when nothing can be sent."""
        self._gate = gate
        self._connection = connection
        self._host = host
        self._read = 0
        self._token = ""
        self._token_name = ""
        self._token_seen = 0.0
        self._patience: IDelayedCall | None = gate.clock.callLater(AUTHENTICATION_TIMEOUT, connection.turn_away)

    def turn_away(self) -> None:
        """Abort the connection at once, to make room for others."""
        self.leave()
        self._connection.transport.abortConnection()

    def take(self, count: int) -> bool:
        """Count received bytes. Return False if the client has sent more than is allowed without authentication."""
        self._read += count
        return self._patience is None or self._read <= MAX_UNAUTHENTICATED_BYTES

    def look(self) -> None:
        """Grant the permissions of the client's certificate, if it has a valid one. Call this after the TLS handshake.

        The certificate of this node's own machine gets all permissions.
        """
        self.farewell = "authentication timed out"
        self.identity = self._gate.identity(self._connection.transport)
        self.key = tls.peer_of(self._connection.transport)[1]
        if self.identity is not None:
            self._grant(EVERYTHING if self._is_own_machine(self.identity) else self.identity.permissions)

    def _is_own_machine(self, identity: Identity) -> bool:
        """Return True if the client's certificate is that of the machine on which this node runs.

        A machine and its nodes share one key. A worker machine may administer its own nodes, but no others.
        """
        from dida.protocols.security.authority import key_hash

        mine = tls.mine()
        return identity.kind == "machine" and mine is not None and key_hash(mine.certificate.public_key()) == self.key

    def _grant(self, permissions: frozenset[Permission]) -> None:
        self.granted = permissions
        self.leave()

    def leave(self) -> None:
        """Stop counting the connection as unauthenticated, and cancel its authentication timeout.

        This is called when the client has been admitted, or when the connection is closing.
        """
        if self._patience is not None:
            if self._patience.active():
                self._patience.cancel()
            self._patience = None
            there = self._gate.strangers[self._host]
            del there[self]
            if not there:
                del self._gate.strangers[self._host]

    def show(self, token: str) -> Reply:
        """Answer `auth`: grant the permissions of a valid token, or return an error."""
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
        """The token that the client has presented, or None if there is none or it is no longer valid."""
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

    @property
    def is_limited(self) -> bool:
        """True if the client is a runner in its own right: no admin, and no node that passes on admins' requests."""
        return Permission.RUNNER in self.granted and Permission.ADMIN not in self.granted and not self._may_relay

    @property
    def _may_relay(self) -> bool:
        return self._kind in ("scheduler", "http")

    def refusal(self, request: Request) -> Error | None:
        """Return the `forbidden` error for a request that this client may not make, or None if it is allowed."""
        kind = type(request)
        if self._token and self._gate.clock.seconds() - self._token_seen > TOKEN_RECHECK_SECONDS:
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
