"""What all messages between storage nodes share, and how a connection between two of them begins.

A node opens its own connection to each peer, and sends `peer` with a secret word. The peer calls the given URL back and
asks it to `vouch` for that word, so nobody can speak for a node that is elsewhere.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct, field

from dida.base.permissions import Permission
from dida.protocols.replication.records import PreparedId
from dida.protocols.wire.messages import Counter, Name, Request, Timestamp

PROTOCOL = 4
"""The version of the protocols between storage nodes. A node works with peers whose version differs by at most 1."""


class Peer(Request, frozen=True):
    usage: ClassVar[str] = "peer URL WORD"
    about: ClassVar[str] = "storage nodes: introduce the node at URL, which vouches for WORD; {protocol}"
    of_connection: ClassVar[bool] = True
    url: Name
    word: Name
    protocol: Counter = 1
    permission: ClassVar[Permission] = Permission.NODE


class Vouch(Request, frozen=True):
    usage: ClassVar[str] = "vouch WORD"
    about: ClassVar[str] = "storage nodes: verify an introduction"
    word: Name
    permission: ClassVar[Permission] = Permission.NODE


INTRODUCTIONS = (Peer, Vouch)


class PeerMessage(Request, frozen=True, kw_only=True):
    """A message from one storage node to another."""

    permission: ClassVar[Permission] = Permission.NODE
    of_connection: ClassVar[bool] = True
    cluster: str = ""
    view: str = ""
    """The name of the sender's view.

    A sender that is in no view names the view whose state it has recovered, if it uses that state. Otherwise this is
    empty.
    """
    sender: Name
    lineage: str = ""
    """The name of the group of storage nodes from which the sender's state comes (`View.lineage`), or empty."""
    disks: bool = False
    """True if any member of the sender's view has a disk.

    It is also True if the sender is in no view, and uses the state that it has recovered or kept from one.
    """

    @property
    def soon(self) -> bool:
        """True if somebody is waiting for the reply, so that the receiver should sync its disk without delay."""
        return True


class Has(Struct, frozen=True):
    """A reply that says which updates a storage node has.

    `have` is the vector timestamp of its log. During a view change, once the node has stopped the old view, the reply
    also lists its prepared records.
    """

    have: Timestamp
    incarnation: str = field(default="", name="component")
    """The id of the replying node's current incarnation, or empty.

    It is sent where the request may have been meant for another incarnation at the same URL.
    """
    prepared: tuple[PreparedId, ...] = ()
    complete: bool = False
    """True if the replying node knows that all members have entered the view. Sent only with `majority` membership."""
