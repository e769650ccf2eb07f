"""Frees space in a nearly full storage by deleting ended runs early, and reports that.

Successes are deleted first, and then cancelled runs, so that a purge always frees memory. A failure may still need a
person, so failures are deleted last, and only if they are many and take a noticeable share of the storage.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf

from dida.scheduler.ledger.ended.retention import CROWDED_AGE, Retention
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.rows import Job

DELETION_INTERVAL_SECONDS = 1.0
"""The seconds between two rounds of deletions, so that the storage can report whether the last one was enough."""
FAILURES_AT_ONCE = 100
FAILURE_SHARE = 0.05
"""The share of the storage's limit that failed runs must exceed before any of them is deleted early.

Below that share, deleting them would free too little.
"""
DROP_REPORT_SECONDS = 600.0
"""How long the status reports that runs were deleted early. It is also the usual interval between log warnings."""


class Crowding:
    """Deletes ended runs early while the storage is nearly full, and warns about that in the log and the status."""

    def __init__(self, retention: Retention, environment: LedgerEnvironment, unsaved: Collection[Job]) -> None:
        self._retention = retention
        self._unsaved = unsaved
        self._environment = environment
        self._successes = self._failures = 0
        """The numbers of dropped runs that the current warning reports."""
        self._tried_at = self._dropped_at = self._warned_at = -inf

    def make_room(self, wall: float, backlog: int, limit: int) -> list[Job]:
        """Delete some ended runs to free space. Return the deleted runs, except for those in compressed packs.

        `limit` is the storage's size limit in bytes, or 0 if it is unknown. `backlog` is the number of open runs.

        Failed runs are deleted only if they outnumber the open runs. Otherwise the open runs would refill the space at
        once.
        """
        now = self._environment.now()
        if now < self._tried_at + DELETION_INTERVAL_SECONDS:
            return []
        self._tried_at = now
        successes, jobs = self._retention.drop_successes(wall)
        if successes:
            self._report(now, successes, 0)
            return jobs

        jobs = self._retention.drop_cancelled(wall, CROWDED_AGE, self._unsaved, FAILURE_SHARE * limit)
        jobs = jobs or self._retention.drop_failures(wall, FAILURES_AT_ONCE, backlog, FAILURE_SHARE * limit)
        if jobs:
            self._report(now, 0, len(jobs))
        return jobs

    def drop_cancelled_now(self, wall: float) -> list[Job]:
        """Delete cancelled runs however recent they are, and return them.

        A cancellation enlarges its run, and may add an epilogue. So a purge would otherwise overfill a full storage.
        """
        if jobs := self._retention.drop_cancelled(wall, -inf, self._unsaved):
            self._report(self._environment.now(), 0, len(jobs))
        return jobs

    def _report(self, now: float, successes: int, failures: int) -> None:
        if now >= self._dropped_at + DROP_REPORT_SECONDS:
            self._successes = self._failures = 0
        is_first_failure = failures and not self._failures
        self._successes += successes
        self._failures += failures
        self._dropped_at = now
        if is_first_failure or now >= self._warned_at + DROP_REPORT_SECONDS:
            self._warned_at = now
            self._environment.warn(self.problems()[0])

    def problems(self) -> list[str]:
        """Return a warning for the status if runs were dropped recently."""
        if self._environment.now() >= self._dropped_at + DROP_REPORT_SECONDS:
            return []
        what = f"{self._successes:,} successful"
        what += f" and {self._failures:,} failed runs" if self._failures else " runs"
        loss = "read whole or retried" if self._failures else "read whole"
        return [f"a full storage has dropped {what} early, which can no longer be {loss}: raise --max-memory"]
