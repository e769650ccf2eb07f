"""The `monitor` request, which shows a node's messages live, and its events. `dida.protocols.monitor` records them."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from dida.base.permissions import Permission
from dida.errors import shown
from dida.protocols.wire.messages import Name, Request

TOPICS = RECORDS, GOSSIP, COMMIT, VIEWS, RUNS, PINGS = "records", "gossip", "commit", "views", "runs", "pings"
DEFAULT_TOPICS = frozenset(TOPICS) - {PINGS}

REQUEST, REPLY = "request", "reply"
BLOCKED = "blocked"
"""The event kind for a message that a simulated partition holds back. Its receiver reports it again if it arrives."""
NOTE, NEW_VIEW, CRASH = "note", "view", "crash"
"""The kinds of events that happen at one node."""

CLIENT = "client"
"""The name of every sender that is not known to be a node."""
ACKNOWLEDGEMENT = "ok"
"""The text of a reply that says only that its request has arrived."""


def check_topic(word: str) -> str:
    """Return the word if it is a topic. Raises ValueError."""
    if word not in TOPICS:
        raise ValueError(f"unknown topic {shown(word)}: expected {', '.join(TOPICS[:-1])} or {TOPICS[-1]}")
    return word


class Monitor(Request, frozen=True):
    """Asks a node to report its messages as they happen.

    If the request has no tag, the node replies and then streams the events, one per line. If it has a tag, the reply is
    the next batch of `Events`.
    """

    usage: ClassVar[str] = "monitor [TOPIC…]"
    about: ClassVar[str] = f"show this node's messages until the next line; topics: {', '.join(TOPICS)}"
    permission: ClassVar[Permission] = Permission.ADMIN
    held: ClassVar[bool] = True
    topic: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for word in self.topic:
            check_topic(word)

    @property
    def topics(self) -> frozenset[str]:
        """The requested topics, or the default ones if none are named."""
        return frozenset(self.topic) or DEFAULT_TOPICS


class Caller(Request, frozen=True):
    """Names a connection and its sender, so that both ends describe its messages alike.

    A monitored node sends it once on each of its connections.
    """

    usage: ClassVar[str] = "caller ID LINK"
    about: ClassVar[str] = "from a monitored node: name this connection for monitors"
    permission: ClassVar[Permission] = Permission.NODE
    speaks_for: ClassVar[str] = "id"
    id: Name
    link: Name
    """A random name for the connection."""


MONITORING = (Monitor, Caller)


class Event(Struct, frozen=True, omit_defaults=True, gc=False):
    """A message that a node has sent or received, or something that has happened at the node."""

    time: float
    """Seconds since 1970, on the clock of the node that reports it."""
    topic: str
    kind: str
    sender: str
    receiver: str
    """The receiver of the message, or empty if the event is not a message."""
    text: str
    """A human-readable description of the event."""
    message: str = ""
    """The id of a message between two nodes.

    The sender and the receiver report the message under the same id, and may report several events for it.
    """


class Events(Struct, frozen=True):
    """The reply to a tagged `monitor`: what has happened since the last such reply on this connection."""

    events: list[Event]
    skipped: int = 0
    """The number of events before these that were dropped for lack of buffer space."""
