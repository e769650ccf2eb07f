"""The status fields by which a restarting system reports its progress.

A new leader reports how much of its ledger it has loaded, in its `status` and when it refuses a request for that
reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

LOADING = "loading"
"""The JSON field that reports a leader's progress in loading the ledger.

In it, `rows` counts the rows read so far, and `slices` counts the units of work done to index them.
"""
REPLACING = "replacing"
"""The status field that lists the storage nodes and schedulers that are in a planned restart, if any.

It is in the status of the PCS (process-creation service).
"""


def progress_in(members: Mapping[str, Any]) -> int:
    """Return a number that rises while a leader loads its ledger, or 0 if the reply has no `loading` field."""
    loading = members.get(LOADING)
    return 1 + int(loading["rows"]) + int(loading["slices"]) if loading else 0


def describe(loading: Mapping[str, int], statuses: Iterable[Mapping[str, Any]] = ()) -> str:
    """Describe a leader's loading progress in words.

    The total comes from the storage nodes' `statuses`, and includes some deleted rows.
    """
    rows, total = loading["rows"], max((each.get("ledger_rows", 0) for each in statuses), default=0)
    if loading["slices"]:
        return f"{rows:,} rows read, now indexing them"
    return f"{rows:,} of about {total:,} rows read" if total > rows else f"{rows:,} rows read"
