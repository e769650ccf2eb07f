"""The messages about broken links of schedulers and workers (`dida.base.link_outage`)."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Request

LEADERLESS = "leaderless"
"""The member of a scheduler's `unavailable` which says that it knows of no leader, although another one may."""
REFERRAL = "referral"
"""Marks the refusal of a standby that cannot reach its `leader`. Every forwarded reply names the leader too."""
CANNOT_REPORT = "cannot_report"
"""The member by which a worker's reply to `scheduler` says that its own link to that scheduler is broken."""


class TryReach(Request, frozen=True):
    usage: ClassVar[str] = "reach URL"
    about: ClassVar[str] = "from a node that gets no reply at that address: who answers there, if anybody does"
    permission: ClassVar[Permission] = Permission.NODE
    url: Annotated[str, Meta(max_length=300)]


class Reached(Struct, frozen=True):
    """The reply to `reach`: the node at that address."""

    id: str
    role: str
    format: int = 0
    """The format of the ledger that it understands, if it is a scheduler."""


class BrokenLink(Struct, frozen=True):
    """An item of `unreachable` in a status: the living node at the other end."""

    id: str
    url: str
    delays_work: bool
