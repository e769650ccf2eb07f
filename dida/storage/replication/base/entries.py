"""The entries of a replica's log on disk: what must survive, in the order in which it happened.

`replayed` makes the state again out of them: the same steps of the same state machine, without clients and peers.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from dida.protocols.replication.records import Prepared, PreparedId, Record
from dida.protocols.replication.views import View
from dida.protocols.wire.messages import Counter, Epoch, Timestamp


class Began(Struct, frozen=True, tag="life"):
    """A process: its incarnation."""

    component: str
    versions: int
    """The number of versions that it keeps of each record."""


class Logged(Struct, frozen=True, tag="log"):
    """Updates, own or received."""

    records: tuple[Record, ...]


class Committed(Struct, frozen=True, tag="committed"):
    """Takes the place of `Logged` for records that are prepared here. It needs format 4 of the data directory."""

    places: tuple[tuple[str, Counter], ...]
    """The first key of each record, and its place in its stream."""


class Held(Struct, frozen=True, tag="prepared"):
    """A record that is prepared here, in place of an earlier one of its key."""

    prepared: Prepared


class Dropped(Struct, frozen=True, tag="dropped"):
    """What was prepared for these keys has ended without an update."""

    keys: tuple[str, ...]


class Refused(Struct, frozen=True, tag="no"):
    """An updateif was answered `no`."""

    id: str
    lowest: Counter
    words: tuple[str, ...]
    after: Timestamp


class FencedRun(Struct, frozen=True, tag="fence"):
    """Nothing more of a run is executed in lower epochs."""

    run: str
    epoch: Epoch


class Forgotten(Struct, frozen=True, tag="forget"):
    """Sessions that their clients have ended, or that were idle for too long."""

    sessions: tuple[str, ...]
    ended: bool = True


class Truncated(Struct, frozen=True, tag="cut"):
    """All members have the records up to there, by stream: nobody asks for them any more."""

    upto: Timestamp


class Collected(Struct, frozen=True, tag="collected"):
    """These records were deleted long ago: nothing is kept of them any more."""

    keys: tuple[str, ...]


class Promised(Struct, frozen=True, tag="promise"):
    """This replica follows no lower change of the view."""

    number: Counter
    leader: str


class Entered(Struct, frozen=True, tag="view"):
    """A view began here."""

    component: str
    """This replica's incarnation in it."""
    view: View
    base: Timestamp
    found: tuple[PreparedId, ...]
    """Prepared records that are committed with it, and were not with the view before."""
    copied: str
    """The view whose state was copied here for it; empty if its state is that of the view before."""
    keep: bool
    """True if what is prepared stays: this replica follows another change, to which it has reported it."""


class Noted(Struct, frozen=True, tag="left"):
    """A view goes on without this node, which has shut down gracefully or is kept out by a broken link."""

    view: View


class Complete(Struct, frozen=True, tag="complete"):
    """All members have entered the view of that name."""

    view: str


class Copied(Struct, frozen=True, tag="copy"):
    """A part of the state of another member; with the last one it replaces what was here."""

    part: dict[str, Any]
    held: tuple[Record, ...]
    first: bool
    view: str
    """The view whose state it is, with the last part; else empty."""


GATHER = 0.005
"""Time for which the node's owner may gather entries that nobody waits for, in seconds."""
SYNCED_AT_ONCE = (Began, Promised, Entered, Noted)
"""Entries that are synced before anything depends on them, whatever the node's owner does about the others."""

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
