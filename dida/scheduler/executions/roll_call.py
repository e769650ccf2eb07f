"""Tracks the workers that have yet to report their steps to a scheduler that has just started or changed its role.

A step that nobody reports is executed again. So a live worker is awaited however late it is, up to a timeout that is
only reached if its reports cannot get through. A lost worker is not awaited at all.
"""

from __future__ import annotations

from collections.abc import Iterable

REPORT_TIMEOUT = 120.0
"""How long the scheduler waits for a live worker to report its steps, in seconds."""


class RollCall:
    """The workers that still owe the scheduler a report of their steps. All times are on an `AwakeClock`."""

    def __init__(self, timeout: float = REPORT_TIMEOUT) -> None:
        self._timeout = timeout
        self._asked: dict[str, float] = {}
        """For each worker whose report is missing, when it was asked."""

    def expect(self, worker: str, now: float) -> None:
        """Note that a worker owes a report from now on."""
        self._asked[worker] = now

    def excuse(self, worker: str) -> None:
        """Note that a worker has reported, or has nothing to report."""
        self._asked.pop(worker, None)

    def has_reported(self, worker: str) -> bool:
        """Return True if a worker owes no report."""
        return worker not in self._asked

    def awaited(self, alive: Iterable[str], now: float, late_by: float = 0.0) -> list[str]:
        """Return the `alive` workers whose report has been missing for at least `late_by` seconds.

        Workers that have reached the timeout are left out.
        """
        return [id for id in alive if id in self._asked and late_by <= now - self._asked[id] < self._timeout]
