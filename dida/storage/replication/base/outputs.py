"""The outputs of the replica's state machines: small frozen values that the node acts on, in order."""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from dida.protocols.replication.records import Record
from dida.protocols.wire.messages import Reply, Request
from dida.storage.replication.base.entries import Entry

OTHER_VIEW = "other-view"
"""Error code for a peer that is in another view than this node; the reply carries this node's view."""
CHANGING = "changing"
"""The error code that tells a peer to retry later, because the membership is being changed."""


class Send(Struct, frozen=True):
    """Tells the node to send `message` to the storage node at `url`.

    The node passes the reply to `on_answer`, or None if there is no reply within `timeout` seconds. With a `token`, the
    message is a forwarded client request, and the reply goes to `on_forwarded` instead.
    """

    url: str
    peer: str
    message: Request
    timeout: float
    token: Any = None


class Answer(Struct, frozen=True):
    """Send `reply` to the sender of the request that `token` identifies."""

    token: Any
    reply: Reply


class LogMessage(Struct, frozen=True):
    """Log something for the people who run the node."""

    text: str
    is_new_view: bool = False
    committed: tuple[Record, ...] = ()
    """The prepared records that a membership change commits.

    They contain users' data, so they are shown only to monitoring clients, and are not written to the log.
    """
    dropped: tuple[Record, ...] = ()
    """The prepared records that a membership change drops. They are shown only to monitoring clients."""


class Discarded(Struct, frozen=True):
    """Tells the node to back up `state` before it continues.

    That state is being replaced, and has updates that the rest of the group lacks.
    """

    state: Any
    """The `ReplicaState` to back up. It is typed `Any` because this module may not import that class."""


class GivenUp(Struct, frozen=True):
    """Tells the node to save some record versions to a file before it continues.

    The replica is discarding these versions, because the group lacks them.
    """

    versions: tuple[dict[str, str | None], ...]
    """The discarded versions, each with `key`, `version` and `value`. The value of a deletion is None."""


class FlushRequested(Struct, frozen=True):
    """Call `Replica.flush` after handling all inputs that have already arrived, to batch the messages to peers."""


class Persist(Struct, frozen=True):
    """Tells the node to append `entries` atomically to the on-disk log.

    Once they are synced, the node calls `on_synced` with `mark`. With lazy syncing, it does so once they are written.
    If `soon` is False, the write may be delayed by some milliseconds, to include later entries.
    """

    mark: int
    entries: tuple[Entry, ...]
    soon: bool = True


class Left(Struct, frozen=True):
    """Tells the node to stop, because the replica has left its group (gracefully, if it could).

    The node first sends the earlier replies. `kept` is True if a remaining member has the whole state. It is also True
    if the others have removed this node, and the node's state stays on its disk.

    `rescue` is True if the node must save an emergency backup. In that case, another node was expected to take over,
    but this node's memory may hold the only copy.
    """

    kept: bool
    text: str
    rescue: bool = False


Output = Send | Answer | LogMessage | FlushRequested | Persist | Left | Discarded | GivenUp
