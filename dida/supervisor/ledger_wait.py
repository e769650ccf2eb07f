"""Decides how long a start or restart waits for the leading scheduler to load its runs, and shows the progress."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dida.protocols.wire.loading import describe
from dida.protocols.wire.status import SchedulerStatus, StorageStatus, read_as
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
        self._rows = max((read_as(StorageStatus, each).ledger_rows or 0 for each in stores), default=0)
        self._patience = patience
        self._began = self._progressed = now
        self._progress = 0
        self._next_line = now + FIRST_PROGRESS_SECONDS
        self._has_shown = False

    def is_over(self, reply: Mapping[str, Any] | None, now: float) -> bool:
        """Report the loading's progress, and return True if the wait is over.

        `reply` is the status of the scheduler that should lead, or None if it did not answer in time.
        """
        status = None if reply is None else read_as(SchedulerStatus, reply)
        if status is not None and status.leader_silent is None and not self._is_unaware(status, now):
            if self._has_shown and status.leading:
                self._reporter.say(f"loaded   the ledger in {now - self._began:.0f} s")
            return True
        if status is not None and (loading := status.loading) is not None:
            if (progress := 1 + loading.rows + loading.slices) > self._progress:
                self._progress, self._progressed = progress, now
            if now >= self._next_line:
                self._next_line, self._has_shown = now + INTERVAL, True
                self._reporter.say(f"loading  the ledger on {status.id}: {describe(loading, self._rows)}")
        if now < self._progressed + self._patience:
            return False
        if self._progress:
            stalled = f"the loading of the ledger has made no progress for {self._patience:.0f} s"
            self._reporter.warn(f"warning: {stalled}: see dida status and the scheduler's log")
        return True

    def _is_unaware(self, status: SchedulerStatus, now: float) -> bool:
        is_early = now < self._began + LEDGER_DISCOVERY_FRACTION * self._patience
        return self._rows > 0 and status.leading is None and is_early
