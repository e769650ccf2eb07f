"""Makes room in a storage that is nearly full, by deleting ended runs before their time, and reports that.

Successes go first. A failure may still need a person, so failures go last, and only if they are what fills the storage.
"""

from __future__ import annotations

from math import inf

from dida.scheduler.ledger.ended.retention import Retention
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.rows import Job

INTERVAL = 1.0
"""Seconds between two rounds, in which the storage can say whether the first one was enough."""
FAILURES_AT_ONCE = 100
FAILURE_SHARE = 0.05
"""The part of the storage's limit that failures keep. Freeing less would lose them all and help nobody for long."""
REPORTED_FOR = 600.0
"""The seconds for which the status reports a dropped run, and between two warnings in the log."""


class Crowding:
    """The leader calls `make_room` for as long as the storage says that it is nearly full."""

    def __init__(self, retention: Retention, environment: LedgerEnvironment) -> None:
        self._retention = retention
        self._environment = environment
        self._successes = self._failures = 0
        """The numbers of runs that the current report is about."""
        self._tried_at = self._dropped_at = self._warned_at = -inf

    def make_room(self, wall: float, backlog: int, limit: int) -> list[Job]:
        """Delete some runs, and return those that were rows. `limit` is the storage's, in bytes, or 0 if unknown.

        Failures stay while there are more open runs (`backlog`), which would take the room at once.
        """
        now = self._environment.now()
        if now < self._tried_at + INTERVAL:
            return []
        self._tried_at = now
        successes, jobs = self._retention.drop_successes(wall)
        if successes:
            self._report(now, successes, 0)
        elif jobs := self._retention.drop_failures(wall, FAILURES_AT_ONCE, backlog, FAILURE_SHARE * limit):
            self._report(now, 0, len(jobs))
        return jobs

    def _report(self, now: float, successes: int, failures: int) -> None:
        if now >= self._dropped_at + REPORTED_FOR:
            self._successes = self._failures = 0
        is_first_failure = failures and not self._failures
        self._successes += successes
        self._failures += failures
        self._dropped_at = now
        if is_first_failure or now >= self._warned_at + REPORTED_FOR:
            self._warned_at = now
            self._environment.warn(self.problems()[0])

    def problems(self) -> list[str]:
        """Return the line for the status, if runs were dropped lately."""
        if self._environment.now() >= self._dropped_at + REPORTED_FOR:
            return []
        what = f"{self._successes:,} successful"
        what += f" and {self._failures:,} failed runs" if self._failures else " runs"
        loss = "read whole or retried" if self._failures else "read whole"
        return [f"a full storage has dropped {what} early, which can no longer be {loss}: raise --max-memory"]
