"""The messages about broken links of schedulers and workers (`dida.base.link_outage`)."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Request

CANNOT_REPORT = "cannot_report"
"""The field of a worker's reply to `scheduler` which says that its own link to that scheduler is broken."""


class TryReach(Request, frozen=True):
    usage: ClassVar[str] = "reach URL"
    about: ClassVar[str] = "from a node that gets no reply at that address: who answers there, if anybody does"
    permission: ClassVar[Permission] = Permission.NODE
    url: Annotated[str, Meta(max_length=300)]


class Reached(Struct, frozen=True):
    """The reply to `reach`, which identifies the node that has answered at the requested address."""

    id: str
    role: str
    format: int = 0
    """The ledger format that the node understands, if it is a scheduler."""


class BrokenLink(Struct, frozen=True):
    """A node that is alive but has a broken link with the reporting node, as listed under `unreachable` in a status."""

    id: str
    url: str
    delays_work: bool
