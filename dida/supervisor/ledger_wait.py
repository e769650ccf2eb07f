"""Decides how long a start or restart waits for the leading scheduler to load its runs, and shows the progress."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dida.protocols.wire.loading import LOADING, describe, progress_in
from dida.supervisor.reporter import Reporter

FIRST_PROGRESS_SECONDS = 1.0
"""Seconds before the first progress message. A small ledger is loaded sooner, and needs none."""
INTERVAL = 3.0
"""Seconds between two progress messages."""
LEDGER_DISCOVERY_FRACTION = 1 / 3
"""How long to wait for a scheduler to notice the runs in storage, as a fraction of `LedgerWait`'s timeout."""


class LedgerWait:
    """One wait for a scheduler to load its stored runs (the ledger).

    The wait is given up after `patience` seconds without progress. `stores` are the statuses of storage nodes.
    """

    def __init__(self, reporter: Reporter, stores: Sequence[Mapping[str, Any]], patience: float, now: float) -> None:
        self._reporter = reporter
        self._stores = stores
        self._patience = patience
        self._began = self._progressed = now
        self._progress = 0
        self._next_line = now + FIRST_PROGRESS_SECONDS
        self._has_shown = False

    def is_over(self, status: Mapping[str, Any] | None, now: float) -> bool:
        """Report the loading's progress, and return True if the wait is over.

        `status` is that of the scheduler that should lead, or None if it did not answer in time.
        """
        if status is not None and "leader_silent" not in status and not self._is_unaware(status, now):
            if self._has_shown and status.get("leading"):
                self._reporter.say(f"loaded   the ledger in {now - self._began:.0f} s")
            return True
        if status is not None and LOADING in status:
            if progress_in(status) > self._progress:
                self._progress, self._progressed = progress_in(status), now
            if now >= self._next_line:
                self._next_line, self._has_shown = now + INTERVAL, True
                self._reporter.say(f"loading  the ledger on {status['id']}: {describe(status[LOADING], self._stores)}")
        if now < self._progressed + self._patience:
            return False
        if self._progress:
            stalled = f"the loading of the ledger has made no progress for {self._patience:.0f} s"
            self._reporter.warn(f"warning: {stalled}: see dida status and the scheduler's log")
        return True

    def _is_unaware(self, status: Mapping[str, Any], now: float) -> bool:
        has_ledger = any(each.get("ledger_rows") for each in self._stores)
        return has_ledger and "leading" not in status and now < self._began + LEDGER_DISCOVERY_FRACTION * self._patience
