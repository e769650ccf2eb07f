"""How a system says that it is on its way back.

A new leader tells how far it has got with its ledger, in its `status` and when it refuses a request for that reason.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

LOADING = "loading"
"""The member. It has `rows`, the records read so far, and `slices`, the steps taken to index them."""
REPLACING = "replacing"
"""The member of a PCS's status that names the storage nodes and schedulers in a planned restart, if there are any."""


def progress_in(members: Mapping[str, Any]) -> int:
    """Return a number that rises while a leader is loading, or 0 if these members do not say that one is."""
    loading = members.get(LOADING)
    return 1 + int(loading["rows"]) + int(loading["slices"]) if loading else 0


def describe(loading: Mapping[str, int], statuses: Iterable[Mapping[str, Any]] = ()) -> str:
    """Put the member into words. The status of a storage node tells the total, but counts some deleted rows too."""
    rows, total = loading["rows"], max((each.get("ledger_rows", 0) for each in statuses), default=0)
    if loading["slices"]:
        return f"{rows:,} rows read, now indexing them"
    return f"{rows:,} of about {total:,} rows read" if total > rows else f"{rows:,} rows read"
