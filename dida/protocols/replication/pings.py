"""Pings: how storage nodes find out that one of them has failed.

Members send each other heartbeats. A reply renews the sender's *lease*, without which it answers no client:

    s1 -> s2  heartbeat {"have":{"1:a":1},"oldest":1,"at":137.4,"view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"have":{"1:a":1},"transactions":true}

s3 has stopped answering. Before s1 removes it, s1 asks whether s2 has heard from it:

    s1 -> s2  suspect {"component":"3:c","view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"silent":2.02}

s2 has not for two seconds either, so s1 changes the view. `dida.storage.replication.detection` has the rules.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from dida.protocols.replication.peers import PeerMessage
from dida.protocols.replication.views import Heard
from dida.protocols.wire.messages import Counter, Name, Timestamp


class Heartbeat(PeerMessage, frozen=True):
    usage: ClassVar[str] = "heartbeat"
    about: ClassVar[str] = "storage nodes: check liveness and replication progress"
    have: Timestamp = {}
    all: bool = False
    """True if `have` is what every member has, at least, not what the sender has."""
    oldest: Counter = 0
    """The sender's transactions with lower numbers have ended."""
    at: float = 0.0
    """The sender's clock when it was sent, in seconds; only the sender can interpret it."""
    lasting: Timestamp = {}
    """Of a lazy member: what is synced."""
    full: bool = False
    """True if the sender's disk is full."""
    sync: float | None = None
    """The seconds that the slowest of its latest syncs has taken."""
    slow: bool = False
    """True if its disk is so slow that it should be left out."""
    url: str = ""
    """In a probe under `available`, the sender's address. The receiver probes it in turn."""
    serving: Heard | None = None
    """In such a probe, the sender's view if it serves. The receiver's own requests may not reach any member."""
    unreached: tuple[str, ...] | None = None
    """The addresses that have long left the sender's requests unanswered (`dida.storage.replication.links`)."""


class Alive(Struct, frozen=True):
    """Reply to a heartbeat: what the answering node has, and reports with every message."""

    have: Timestamp
    oldest: Counter = 0
    lasting: Timestamp = {}
    """Of a lazy member: what is synced."""
    lease: float = 0.0
    """Seconds that remain of its lease, if this is the hub of a large view: they are the asking node's lease."""
    complete: bool = False
    """True if it knows that all members have entered the view."""
    full: bool = False
    """True if its disk is full."""
    sync: float | None = None
    """The seconds that the slowest of its latest syncs has taken."""
    slow: bool = False
    """True if its disk is so slow that it should be left out."""

    transactions: bool = False
    """True if its release supports `commit`."""


class LinkNews(Struct, frozen=True):
    """Part of the reply to a heartbeat or a `join`, also if that is `changing`. It is left out while all is well."""

    unreached: tuple[str, ...] | None = None
    """The addresses that have long left the answering node's requests unanswered."""
    reached: dict[str, float] = {}
    """Those of the request's `unreached` that do answer this node, each with the seconds since it last has."""
    stopping: bool = False
    """True if the answering node is shutting down. Its `stop` may be unable to get through."""


class Suspect(PeerMessage, frozen=True):
    usage: ClassVar[str] = "suspect"
    about: ClassVar[str] = "storage nodes: confirm that a member is silent"
    component: Name


class Silence(Struct, frozen=True):
    """Reply: seconds since the answering node heard from a suspect."""

    silent: float
