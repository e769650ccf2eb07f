"""The entries of a replica's on-disk log. Each records an event that must survive a crash.

`state.recovery` rebuilds the state by replaying them through the same state machine, without clients and peers.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct, field

from dida.protocols.replication.records import Prepared, PreparedId, Record
from dida.protocols.replication.views import View
from dida.protocols.wire.messages import Counter, Epoch, Timestamp


class Began(Struct, frozen=True, tag="life"):
    """Records that the node has started or rejoined, under the new incarnation name in `incarnation`."""

    incarnation: str = field(name="component")
    versions: int
    """How many versions of each record the node retains from here on."""


class Logged(Struct, frozen=True, tag="log"):
    """Records updates that this replica has made or received."""

    records: tuple[Record, ...]


class Committed(Struct, frozen=True, tag="committed"):
    """Records that updates which this replica had prepared are now committed.

    The entry only refers to these updates, whereas a `Logged` entry would repeat their content. It needs version 4 of
    the data directory's format.
    """

    places: tuple[tuple[str, Counter], ...]
    """Each committed record's first key, and its sequence number in its stream."""


class Held(Struct, frozen=True, tag="prepared"):
    """Records an update that was prepared in a two-phase commit. It replaces any earlier one for its key."""

    prepared: Prepared


class Dropped(Struct, frozen=True, tag="dropped"):
    """Records that the updates prepared for these keys were dropped without a commit."""

    keys: tuple[str, ...]


class Refused(Struct, frozen=True, tag="no"):
    """Records that a conditional update was answered with `no`, so that a retry gets the same reply."""

    id: str
    lowest: Counter
    words: tuple[str, ...]
    after: Timestamp


class FencedRun(Struct, frozen=True, tag="fence"):
    """Records that a run was fenced: its updates from epochs below `epoch` are rejected from now on."""

    run: str
    epoch: Epoch


class Forgotten(Struct, frozen=True, tag="forget"):
    """Records that sessions were closed by their clients (`ended`), or expired after being idle."""

    sessions: tuple[str, ...]
    ended: bool = True


class Truncated(Struct, frozen=True, tag="cut"):
    """Records that all members have the updates up to the timestamp `upto`, so the log need not retain them."""

    upto: Timestamp


class Collected(Struct, frozen=True, tag="collected"):
    """Records that the tombstones of these deleted keys were removed for good."""

    keys: tuple[str, ...]


class Promised(Struct, frozen=True, tag="promise"):
    """Records this replica's promise to follow no view change with a ballot below (`number`, `leader`)."""

    number: Counter
    leader: str


class Entered(Struct, frozen=True, tag="view"):
    """Records that this replica has entered a new membership view."""

    incarnation: str = field(name="component")
    """The name of this replica's incarnation in the new view."""
    view: View
    base: Timestamp
    found: tuple[PreparedId, ...]
    """The ids of the prepared records that are committed on entering this view.

    Records that an earlier view has committed are not included.
    """
    copied: str
    """If this replica enters with a snapshot, the name of the view in which that snapshot was taken.

    Otherwise the field is empty, or names the view that the replica has recovered itself. On replay, a logged snapshot
    is used only if its view has this name.
    """
    keep: bool
    """True if the prepared records that this view leaves uncommitted are retained instead of dropped.

    They are retained if this replica knows of a competing view change with a higher ballot, which may need them.
    """


class Noted(Struct, frozen=True, tag="left"):
    """Records the view in which the other members continue without this node.

    The node has either shut down gracefully, or cannot join that view because of a broken link.
    """

    view: View


class Complete(Struct, frozen=True, tag="complete"):
    """Records that all members have entered the named view."""

    view: str


class Copied(Struct, frozen=True, tag="copy"):
    """Records one part of a snapshot from another member.

    A replay adopts the snapshot only if it is complete and the replica has entered a view with it.
    """

    part: dict[str, Any]
    held: tuple[Record, ...]
    first: bool
    view: str
    """In the last part, the name of the view in which the snapshot was taken. It is empty in the other parts."""


MAX_BUFFERING_SECONDS = 0.005
"""The seconds for which the node may buffer log entries that nothing waits for."""
SYNCED_AT_ONCE = (Began, Promised, Entered, Noted)
"""The entry types that must be on disk before anything depends on them, even when syncing is otherwise lazy."""

Entry = (
    Began
    | Logged
    | Committed
    | Truncated
    | Held
    | Dropped
    | Refused
    | FencedRun
    | Forgotten
    | Collected
    | Promised
    | Entered
    | Complete
    | Noted
) | Copied
