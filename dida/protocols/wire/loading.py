"""The status fields by which a restarting system reports its progress.

A new leader reports how much of its ledger it has loaded, in its `status` and when it refuses a request for that
reason.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct

LOADING = "loading"
"""The JSON field that reports a leader's progress in loading the ledger.

In it, `rows` counts the rows read so far, and `slices` counts the units of work done to index them.
"""
REPLACING = "replacing"
"""The status field that lists the storage nodes and schedulers that are in a planned restart, if any.

It is in the status of the PCS (process-creation service).
"""


class Loading(Struct):
    """A new leader's progress in loading the ledger."""

    rows: int = 0
    slices: int = 0


def progress_in(fields: Mapping[str, Any]) -> int:
    """Return a number that rises while a leader loads its ledger, or 0 if the reply has no `loading` field."""
    loading = fields.get(LOADING)
    return 1 + int(loading["rows"]) + int(loading["slices"]) if loading else 0


def describe(loading: Loading, total: int = 0) -> str:
    """Describe a leader's loading progress in words. `total` comes from the storage, and includes some deleted rows."""
    if loading.slices:
        return f"{loading.rows:,} rows read, now indexing them"
    return f"{loading.rows:,} of about {total:,} rows read" if total > loading.rows else f"{loading.rows:,} rows read"
