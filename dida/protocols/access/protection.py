"""Chooses what protects the ports of this process: TLS, the local accounts, or nothing."""

from __future__ import annotations

import os

from msgspec import json
from twisted.internet.interfaces import IReactorTime

from dida.base.permissions import ACCESS, Permission
from dida.protocols.access.authentication import Gate
from dida.protocols.connections import tls


def gate_of(clock: IReactorTime) -> Gate | None:
    """Return a new `Gate` to control access to a port of this process, or None if every client may do everything."""
    mine = tls.mine()
    if mine is not None and mine.identity is not None:
        return Gate(clock, mine.identity.cluster, tls.tokens())
    if not checks_accounts():
        return None
    from dida.protocols.access.accounts import AccountGate, socket_owners  # Windows cannot import it

    roles = json.decode(os.environ[ACCESS], type=dict[str, Permission])
    return AccountGate(clock, roles, socket_owners().peer_uid)


def checks_accounts() -> bool:
    """Return True if this process gives each connection the role of its local account."""
    return bool(os.environ.get(ACCESS)) and tls.mine() is None and not os.environ.get(tls.INSECURE)
