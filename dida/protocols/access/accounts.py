"""Access control for a port without TLS: a connection gets the role of the local account that opened it."""

from __future__ import annotations

import os
import pwd
from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from socket import socket
from typing import Any
from weakref import WeakKeyDictionary

from twisted.internet.interfaces import IReactorTime

from dida.base.permissions import EVERYBODY, EVERYTHING, NOTHING, Permission, granted
from dida.errors import FORBIDDEN
from dida.protocols.access.authentication import Caller, Gate, Visit, has_roles_from_option, refusal_of
from dida.protocols.access.socket_owners import SocketOwners
from dida.protocols.wire.messages import Error, Ok, Reply, Request, verb_of

socket_owners = cache(SocketOwners)
"""Returns the `SocketOwners` instance that all ports of this process share."""


class AccountGate(Gate):
    """Grants permissions by local account. The process's own account and root may do everything.

    `roles` maps the uids of other accounts, or EVERYBODY, to their roles. The role NODE is for an account that runs
    other processes of the system. It may do everything, as a PCS or a puppetmaster must.
    """

    def __init__(
        self, clock: IReactorTime, roles: Mapping[str, Permission], peer_uid: Callable[[socket], int | None]
    ) -> None:
        super().__init__(clock, cluster="", tokens=None)
        self._roles = roles
        self._peer_uid = peer_uid
        self._callers: WeakKeyDictionary[Any, Caller] = WeakKeyDictionary()

    def enter(self, connection: Any) -> Visit | None:
        caller = self.shown(connection.transport, "")
        if caller.granted == EVERYTHING:
            return None
        visit = AccountVisit(self, connection, caller)
        self._add_stranger(visit, caller.account)
        if caller.granted != NOTHING:
            visit.leave()
        return visit

    def shown(self, transport: Any, authorization: str) -> Caller:
        """Return the account that opened a connection, with its permissions.

        The answer is cached, since the kernel forgets it when the connection closes.
        """
        if transport not in self._callers:
            self._callers[transport] = self._identify(transport)
        return self._callers[transport]

    def _identify(self, transport: Any) -> Caller:
        uid = self._peer_uid(transport.getHandle())
        if uid in (0, os.geteuid()):
            return Caller(EVERYTHING)
        common = self._permissions_of(EVERYBODY)
        if uid is None:
            return Caller(common, account=EVERYBODY)
        return Caller(common | self._permissions_of(str(uid)), account=_name_of(uid))

    def _permissions_of(self, account: str) -> frozenset[Permission]:
        role = self._roles.get(account, Permission.NONE)
        return EVERYTHING if role is Permission.NODE else granted(role)


@lru_cache(256)
def _name_of(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


class AccountVisit(Visit):
    """The permissions of a connection from another local account than DIDA's own. They never change."""

    def __init__(self, gate: Gate, connection: Any, caller: Caller) -> None:
        super().__init__(gate, connection, caller.account)
        self.granted = caller.granted
        self.farewell = refusal_of(caller.account, Permission.VIEWER)
        self._account = caller.account

    def show(self, token: str) -> Reply:
        """Ignore a token, as every port without TLS does."""
        return Ok((), {"auth": "none"})

    @property
    def description(self) -> str:
        if self._account == EVERYBODY:
            return "an unidentified connection, such as one that closed before its reply"
        return f"the account {self._account}"

    @property
    def _may_relay(self) -> bool:
        return Permission.NODE in self.granted

    def refusal(self, request: Request) -> Error | None:
        needed = request.permission
        if needed in self.granted:
            return None
        if needed is Permission.NODE and not has_roles_from_option():
            text = f"{verb_of(type(request))} is for DIDA's own account and root, not for {self.description}"
            return Error(FORBIDDEN, (text,))
        return Error(FORBIDDEN, (refusal_of(self._account, needed),))
