"""How far a new leader has got with its ledger. It says so in its `status`, and when it refuses a request for that."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

LOADING = "loading"
"""The member. It has `rows`, the records read so far, and `slices`, the steps taken to index them."""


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
