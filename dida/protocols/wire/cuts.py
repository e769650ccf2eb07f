"""The `cut` request, with which a console simulates a network partition. See `dida.protocols.partitions.cuts`."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Request

CUT_LIFETIME_SECONDS = 30
"""The seconds after which a simulated partition heals unless it is renewed."""


class Cut(Request, frozen=True):
    """Simulates a network partition between this node and the given nodes.

    Each `cut` replaces the previous one from the same connection. Repeating the request therefore renews the partition,
    and sending it without nodes ends the partition.
    """

    usage: ClassVar[str] = "cut [NODE…]"
    about: ClassVar[str] = (
        f"hold this node's connections to each ID=URL for {CUT_LIFETIME_SECONDS} s, or until you disconnect"
    )
    permission: ClassVar[Permission] = Permission.ADMIN
    of_connection: ClassVar[bool] = True
    strict: ClassVar[bool] = True
    node: Annotated[tuple[str, ...], Meta(max_length=1000)] = ()


class Links(Struct, frozen=True):
    """The reply to `cut`."""

    urls: tuple[str, ...]
    """The addresses to which the node is connected, as it spells them."""
