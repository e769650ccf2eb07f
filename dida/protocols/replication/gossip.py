"""Gossip: how a plain write reaches the other storage nodes.

A client has written `stock = 7` at s1, which has answered already. A moment later s1 tells s2:

    s1 -> s2  gossip {"ranges":[["1:a",0,[["1:a",1,{},"stock",1,1,"7",null,0,null,[]]]]],"have":{"1:a":1},
              "view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"have":{"1:a":1}}

`1:a` names this incarnation of replica 1, and also the stream of its writes. The range continues that stream after
position 0 with one record: the first of the stream, which depends on nothing, and makes version 1.1 of `stock`. `have`
is a vector timestamp that counts the records which a node has of each stream.

A node that needs an update now, because a client has seen it elsewhere, does not wait for gossip:

    s3 -> s1  fetch {"view":"1@1:a","sender":"3:c"}
    s1 -> s3  ok {"have":{"1:a":1},"ranges":[["1:a",0,[["1:a",1,{},"stock",1,1,"7",null,0,null,[]]]]]}

`dida.storage.replication.gossip` decides when to send and whom to ask.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from dida.protocols.replication.peers import PeerMessage
from dida.protocols.replication.records import Range
from dida.protocols.wire.messages import Timestamp


class Gossip(PeerMessage, frozen=True):
    usage: ClassVar[str] = "gossip"
    about: ClassVar[str] = "storage nodes: replicate updates"
    ranges: tuple[Range, ...] = ()
    have: Timestamp = {}
    hurry: bool = False
    """True if the receiver should sync these updates without delay, usually because somebody is waiting for them."""

    @property
    def soon(self) -> bool:
        return self.hurry


class Fetch(PeerMessage, frozen=True):
    usage: ClassVar[str] = "fetch"
    about: ClassVar[str] = "storage nodes: request missing updates"
    have: Timestamp = {}


class Fetched(Struct, frozen=True):
    """The reply to `fetch`, with updates that the requester lacks.

    `have` is the vector timestamp of all updates that the replying node has.
    """

    have: Timestamp
    ranges: tuple[Range, ...] = ()
