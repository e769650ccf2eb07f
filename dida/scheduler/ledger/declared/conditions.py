"""HTTP-style entity tags (ETags) of queues and schedules, for conditional changes.

A tag is a digest of the settings, so it also changes when a leader of an older release changes them.
"""

from __future__ import annotations

from hashlib import sha256

import msgspec

from dida.protocols.wire.durable import ChangeQueueIf, ChangeScheduleIf
from dida.scheduler.ledger.store.rows import Queue, Schedule


def etag(row: Queue | Schedule) -> str:
    """Return the ETag of a queue or schedule, quoted as in HTTP.

    The tag depends on the settings and the paused state, but not on any counter.
    """
    settings: object
    if isinstance(row, Queue):
        newer = filter(None, [row.on, row.fair, float(row.per_key_rate)])  # a queue without them keeps its tag
        settings = row.concurrency, float(row.rate), row.per_key, row.paused, *newer
    else:
        settings = row.spec, row.next is None
    return f'"{sha256(msgspec.json.encode(settings)).hexdigest()[:16]}"'


def holds(request: ChangeQueueIf | ChangeScheduleIf, row: Queue | Schedule | None) -> bool:
    """Return True if the request's conditions are met. `row` is None if there is no such queue or schedule."""
    current = set() if row is None else {etag(row), "*"}
    matches = request.if_match is None or not current.isdisjoint(request.if_match)
    return matches and current.isdisjoint(request.if_none_match)
