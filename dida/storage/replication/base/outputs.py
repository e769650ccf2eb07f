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
    """Send `message` to the storage node at `url`; give its reply, or None after `timeout` seconds, to `on_answer`.

    With a `token` it is a client's request that is forwarded: the reply goes to `on_forwarded`.
    """

    url: str
    peer: str
    message: Request
    timeout: float
    token: Any = None


class Answer(Struct, frozen=True):
    """Answer the request that came under `token`."""

    token: Any
    reply: Reply


class LogMessage(Struct, frozen=True):
    """Log something for the people who run the node."""

    text: str
    is_new_view: bool = False
    committed: tuple[Record, ...] = ()
    """The prepared records that a new view commits. They have users' data, so they are for monitors and not the log."""
    dropped: tuple[Record, ...] = ()
    """The prepared records that a new view drops, which are also only for monitors."""


class Discarded(Struct, frozen=True):
    """Save this state as a backup before going on: it has updates that the group lacks, and is being replaced."""

    state: Any
    """A `ReplicaState`, which this module lies below."""


class GivenUp(Struct, frozen=True):
    """Put these versions on the disk before going on: the others have gone on without them."""

    versions: tuple[dict[str, str | None], ...]
    """Each with `key`, `version` and `value`; that is None for a deletion."""


class FlushRequested(Struct, frozen=True):
    """Call `flush` after everything else that has arrived by now: messages gathered for a peer go out as one."""


class Persist(Struct, frozen=True):
    """Append the entries to the log on disk, as one; when it is synced that far, call `on_synced` with `mark`.

    If not `soon`, nobody waits for that yet: it may be synced some milliseconds later, with what follows.
    """

    mark: int
    entries: tuple[Entry, ...]
    soon: bool = True


class Left(Struct, frozen=True):
    """This node has left, in order or as far as it could: end it when the replies before are on their way.

    `kept`: another member, which stays, has the whole state. `rescue`: a successor was expected, but this node's memory
    may hold the only copy, which the owner must save.
    """

    kept: bool
    text: str
    rescue: bool = False


Output = Send | Answer | LogMessage | FlushRequested | Persist | Left | Discarded | GivenUp
