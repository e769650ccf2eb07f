"""How a worker reports that the transaction of a durable atomic step conflicted with another one.

The step ends as if it had raised `Wait` after reading an outdated version of each contended record. The scheduler then
queues it for those records (`dida.scheduler.ledger.steps.record_lines`). A leader without these queues simply runs it
again, whether it gets the report or finds the stored run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice

from dida.base.versions import MAX_REPLICA, Version

OUTDATED = Version(1, MAX_REPLICA)
"""A sentinel version that marks a conflict. It is the oldest valid version."""
IN_LINE = "in-line"
"""The error code with which a worker aborts an attempt that must queue for records. User code never sees it."""
MAX_KEYS, MAX_TOTAL_KEY_LENGTH = 64, 4000
"""The maximum number and total length of the contended keys that are sent with a step."""


def is_conflict(awaited: Mapping[str, Version | None]) -> bool:
    """Return True if a step is waiting because its transaction conflicted with another one.

    `awaited` holds the keys and versions of the records that the step waits for. False means an ordinary wait for a
    record to change.
    """
    return OUTDATED in awaited.values()


def fitting_keys(keys: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct keys among the first `MAX_KEYS`, skipping any that would exceed `MAX_TOTAL_KEY_LENGTH`."""
    found: dict[str, None] = {}
    room = MAX_TOTAL_KEY_LENGTH
    for key in islice(keys, MAX_KEYS):
        if key not in found and len(key) <= room:
            found[key] = None
            room -= len(key)
    return tuple(found)
