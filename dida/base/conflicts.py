"""How a worker reports that a durable atomic step has met a conflict (`dida.scheduler.ledger.steps.record_lines`).

The step ends as if it had raised `Wait` after reading an outdated version of each contended record. A leader that knows
no lines therefore runs it again, whether it gets the report or finds the stored run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice

from dida.base.versions import MAX_REPLICA, Version

OUTDATED = Version(1, MAX_REPLICA)
"""It is older than the version of any record."""
IN_LINE = "in-line"
"""The code of the error with which a worker ends such an attempt. The step's code never sees it."""
MAX_KEYS, MAX_CHARACTERS = 64, 4000
"""The limits of a list of keys that travels with a step."""


def is_conflict(awaited: Mapping[str, Version | None]) -> bool:
    """Return True if a step waits for its turn on these records, and not for a change."""
    return OUTDATED in awaited.values()


def fitting_keys(keys: Iterable[str]) -> tuple[str, ...]:
    """Return the first keys, as far as they are within the limits."""
    found: dict[str, None] = {}
    room = MAX_CHARACTERS
    for key in islice(keys, MAX_KEYS):
        if key not in found and len(key) <= room:
            found[key] = None
            room -= len(key)
    return tuple(found)
