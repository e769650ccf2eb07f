"""The workers that have yet to report their steps to a scheduler that has started, or has a new role.

A step that nobody reports is executed again. So a worker that is alive is awaited, however late it is, up to a limit
that only one reaches whose reports cannot get through. A worker that is lost is not awaited at all.
"""

from __future__ import annotations

from collections.abc import Iterable

REPORT_TIMEOUT = 120.0
"""The seconds for which a worker that is alive may take to report."""


class RollCall:
    """All times are on an `AwakeClock`."""

    def __init__(self, timeout: float = REPORT_TIMEOUT) -> None:
        self._timeout = timeout
        self._asked: dict[str, float] = {}
        """When each worker was asked whose report is missing."""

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
        """Return those of the workers that must still be waited for, and were asked at least `late_by` seconds ago."""
        return [id for id in alive if id in self._asked and late_by <= now - self._asked[id] < self._timeout]
