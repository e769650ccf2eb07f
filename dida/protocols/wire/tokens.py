"""The verbs by which a cluster's tokens are managed, and by which `dida worker` exchanges its token."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct

from dida.base.permissions import Permission
from dida.protocols.wire.cluster import ClusterSettings
from dida.protocols.wire.messages import Request

_Short = Annotated[str, Meta(max_length=400)]


class Certify(Request, frozen=True, kw_only=True):
    usage: ClassVar[str] = "certify"
    about: ClassVar[str] = "from dida worker, after auth with a worker token: a certificate for {key, host}"
    permission: ClassVar[Permission] = Permission.VIEWER
    of_connection: ClassVar[bool] = True
    key: _Short
    """The worker's public key, in PEM."""
    host: _Short = ""
    """The host at which other nodes reach the worker.

    It is empty if the worker only asks for changes to what it knows of the cluster.
    """
    digest: _Short = ""
    """The `digest` from this server's last reply, so that an unchanged view need not be sent again."""


class WorkerView(Struct, frozen=True):
    """The information about its cluster that a `dida worker` process gets. It does not get the full member list."""

    authority: str
    settings: ClusterSettings
    generation: tuple[int, str]
    tokens: dict[str, bool]
    """Maps token lines to True, or to False if revoked. The worker writes the valid ones to its token file."""
    revoked: list[str]


class Certified(Struct, frozen=True):
    """The reply to `certify`."""

    id: str
    digest: str
    lifetime: float
    certificate: str = ""
    view: WorkerView | None = None
    """What the worker must know of the cluster, or None if the request's `digest` shows that it is unchanged."""


class NewToken(Request, frozen=True):
    usage: ClassVar[str] = "token-new ROLE NAME"
    about: ClassVar[str] = "create a token of the cluster, valid for {days} or until it is revoked"
    permission: ClassVar[Permission] = Permission.ADMIN
    role: Literal["admin", "runner", "viewer", "worker"]
    name: _Short
    days: Annotated[int, Meta(ge=1, le=3650)] | None = None


class ListTokens(Request, frozen=True):
    usage: ClassVar[str] = "token-list"
    about: ClassVar[str] = "the cluster's {tokens}, without their secrets"
    permission: ClassVar[Permission] = Permission.ADMIN


class RevokeToken(Request, frozen=True):
    usage: ClassVar[str] = "token-revoke NAME"
    about: ClassVar[str] = "revoke a token of the cluster"
    permission: ClassVar[Permission] = Permission.ADMIN
    name: _Short


TOKEN_VERBS = (Certify, NewToken, ListTokens, RevokeToken)
