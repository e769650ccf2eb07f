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
"""Error code for a peer while the view is being changed: it retries."""


class Send(Struct, frozen=True):
    """Send `message` to the storage node at `url`, and pass the reply to `on_answer`, or None after `timeout` seconds.

    With a `token`, the message is a forwarded client request, and the reply goes to `on_forwarded`.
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
    """The prepared records that a new view commits. They contain users' data, so only monitors see them, not the
    log."""
    dropped: tuple[Record, ...] = ()
    """The prepared records that a new view drops, which are also only for monitors."""


class Discarded(Struct, frozen=True):
    """Back up `state` before continuing: it is being replaced, and has updates that the group lacks."""

    state: Any
    """The `ReplicaState` to back up. It is typed `Any` because this module may not import that class."""


class GivenUp(Struct, frozen=True):
    """Save these record versions to a file before continuing: the group lacks them, so they are being discarded."""

    versions: tuple[dict[str, str | None], ...]
    """The discarded versions, each with `key`, `version` and `value`. The value of a deletion is None."""


class FlushRequested(Struct, frozen=True):
    """Call `Replica.flush` after handling all inputs that have already arrived, to batch the messages to peers."""


class Persist(Struct, frozen=True):
    """Append `entries` atomically to the on-disk log, and call `on_synced` with `mark` once they are synced.

    Without `soon`, nothing waits for them yet, so the sync may be put off for some milliseconds to include later
    entries.
    """

    mark: int
    entries: tuple[Entry, ...]
    soon: bool = True


class Left(Struct, frozen=True):
    """Stop the node once the earlier replies are sent: it has left its group, gracefully if it could.

    `kept` is True if a remaining member has the whole state. `rescue` is True if a successor was expected, but this
    node's memory may hold the only copy, which must be saved.
    """

    kept: bool
    text: str
    rescue: bool = False


Output = Send | Answer | LogMessage | FlushRequested | Persist | Left | Discarded | GivenUp
