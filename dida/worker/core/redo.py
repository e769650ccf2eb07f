"""Rewinds a chain to an earlier step when updates that it depends on are lost.

A storage node that crashes before it has gossiped loses acknowledged writes. The request that travels along the chain
records each step's reads and writes and the run's timestamp after it, so it is its own redo log. The run returns to the
first step at which a lost stream entered its timestamp, and continues from there as a new execution. Calls that
survived are answered from the run's journal, and lost ones are executed again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec.structs import replace

from dida.base.timestamps import Timestamp
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.journal import MAX_CALLS
from dida.protocols.wire.records import Assignment, versions_after

MAX_REWINDS = 10
"""The most times that one run is rewound because of lost updates."""


def rewound(request: Execute, position: int, lost: Iterable[str] = ()) -> Execute:
    """Return the request as it was before the step at `position`.

    The `lost` entries are removed from its vector timestamp.
    """
    after = dict(request.chain[position - 1].after if position else request.since)
    meta = replace(request.meta, versions=versions_after(request.chain[:position]), after=after)
    kept = tuple(each for each in request.kept if each[0][1] <= position * MAX_CALLS)
    failures = request.failures if position == request.next else 0
    return without(replace(request, meta=meta, next=position, kept=kept, failures=failures), lost)


def without(request: Execute, lost: Iterable[str]) -> Execute:
    """Return the request with the `lost` entries removed from its vector timestamp.

    The run's outcome then does not refer to the lost updates.
    """
    gone = set(lost)
    after = {stream: count for stream, count in request.meta.after.items() if stream not in gone}
    return replace(request, meta=replace(request.meta, after=after))


def step_to_redo(request: Execute, lost: Timestamp) -> int | None:
    """Return the position of the first step that depended on the `lost` updates.

    That may be the step that discovered the loss, and `request` is the request from before that step. Return None if
    the run depended on the updates from its start.
    """
    if any(request.since.get(stream, 0) >= count for stream, count in lost.items()):
        return None
    known = [request.since, *(step.after for step in request.chain[: request.next]), lost]
    rises = pairwise(known)
    entered = (any(high.get(stream, 0) > low.get(stream, 0) for stream in lost) for low, high in rises)
    return next(position for position, here in enumerate(entered) if here)


def lost_records(chain: Sequence[Assignment], lost: Iterable[str]) -> str:
    """Return up to ten records that the loss may have affected, as text for an error message.

    These are the keys and versions that the chain wrote at the storage nodes named in `lost`. If it wrote nothing
    there, they are the records that it read there.
    """
    nodes = {int(number) for stream in lost if (number := stream.partition(":")[0]).isdigit()}
    touched = [touch for step in chain for touch in step.records if touch.version.replica in nodes]
    written = [touch for touch in touched if touch.how != "read"]
    named = dict.fromkeys(f"{touch.key[:100]} {touch.version}" for touch in written or touched)
    return ", ".join(list(named)[:10])
