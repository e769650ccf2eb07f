"""Pings: how storage nodes find out that one of them has failed.

Members send each other heartbeats. A reply renews the sender's *lease*, without which it answers no client:

    s1 -> s2  heartbeat {"have":{"1:a":1},"oldest":1,"at":137.4,"view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"have":{"1:a":1}}

s3 has stopped answering. Before s1 removes it, s1 asks whether s2 has heard from it:

    s1 -> s2  suspect {"component":"3:c","view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"silent":2.02}

s2 has not for two seconds either, so s1 changes the view. `dida.storage.replication.detection` has the rules.
"""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct, field

from dida.protocols.replication.peers import PeerMessage
from dida.protocols.replication.views import Heard
from dida.protocols.wire.messages import Counter, Name, Timestamp


class Heartbeat(PeerMessage, frozen=True):
    """A member's sign of life, with the state of its log and its disk.

    A heartbeat to an address outside the sender's view is only a probe. Of the fields below, it sets at most `url` and
    `serving`.
    """

    usage: ClassVar[str] = "heartbeat"
    about: ClassVar[str] = "storage nodes: check liveness and replication progress"
    have: Timestamp = {}
    all: bool = False
    """True if `have` counts the updates that every member is known to have.

    Otherwise `have` counts the updates that the sender has.
    """
    oldest: Counter = 0
    """A watermark: all of the sender's transactions with lower numbers have finished."""
    at: float = 0.0
    """The time of sending, in seconds on the sender's clock. Only the sender can interpret it."""
    lasting: Timestamp = {}
    """The vector timestamp of the updates that are synced to disk.

    It concerns nodes that acknowledge updates before they sync them (`Member.lazy`). It describes the sender's disk, or
    the disks of all members if `all` is set.
    """
    full: bool = False
    """True if the sender's disk is full."""
    sync: float | None = None
    """The duration of the sender's slowest recent disk sync, in seconds."""
    slow: bool = False
    """True if the sender's disk is so slow that the sender should be left out of the view."""
    url: str = ""
    """The sender's address, so that a receiver outside the sender's view can send a heartbeat back.

    It is set only for such receivers, and only if the `membership` setting is `available`.
    """
    serving: Heard | None = None
    """A description of the sender's view, if the sender is serving clients.

    It is sent only to nodes outside that view, whose own requests may not reach any member. It is omitted unless the
    `membership` setting is `available`.
    """
    unreached: tuple[str, ...] | None = None
    """The addresses that have not answered the sender's requests for a long time (`dida.storage.replication.links`).

    A member that has recently probed the sender from another view is left out. The value is None if the sender has no
    such address, and no other member has reported one.
    """


class Alive(Struct, frozen=True):
    """The reply to a heartbeat: which updates the replying node has, and the state of its view and its disk."""

    have: Timestamp
    oldest: Counter = 0
    lasting: Timestamp = {}
    """The vector timestamp of the updates that are synced to the replying node's disk.

    It is sent only by a node that acknowledges updates before it syncs them (`Member.lazy`).
    """
    lease: float = 0.0
    """The seconds of lease that the *hub* grants to the requester. It is 0 in the replies of other nodes.

    The hub is the one member of a large view with which all others exchange heartbeats. It never grants a longer lease
    than it has left itself. In a small view, the replies renew the lease without this field.
    """
    complete: bool = False
    """True if the replying node knows that all members have entered the view. Sent only with `majority` membership."""
    full: bool = False
    """True if the replying node's disk is full."""
    sync: float | None = None
    """The duration of the replying node's slowest recent disk sync, in seconds."""
    slow: bool = False
    """True if the replying node's disk is so slow that the node should be left out of the view."""


class LinkNews(Struct, frozen=True):
    """Extra fields in a storage node's reply, which report unreachable addresses or a shutdown.

    They appear in replies to `heartbeat` and `join`, and in `changing` errors. They are omitted while all is well.
    """

    unreached: tuple[str, ...] | None = None
    """The addresses that have not answered the replying node's requests for a long time."""
    reached: dict[str, float] = {}
    """The addresses that the replying node can reach, among those that the request lists as `unreached`.

    Each maps to the seconds since its last answer.
    """
    stopping: bool = False
    """True if the replying node is shutting down and has `unreached` addresses.

    This is repeated here because the node's own `stop` message may not get through.
    """


class Suspect(PeerMessage, frozen=True):
    usage: ClassVar[str] = "suspect"
    about: ClassVar[str] = "storage nodes: confirm that a member is silent"
    incarnation: Name = field(name="component")


class Silence(Struct, frozen=True):
    """The reply to `suspect`: the seconds for which the replying node has found the suspected member silent.

    A node that does not usually watch that member starts to count when it is asked. If the suspect is not in its view,
    it reports a whole day.
    """

    silent: float
