"""Tracks what the live workers declare for each queue or schedule, and how long that has been unchanged.

Nothing here is stored. A new leader starts every period again, so a change of leader can only delay a decision.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

T = TypeVar("T")

AGREEMENT_PERIOD = 30.0
"""The seconds for which a declaration must be the only one before it is applied."""


class Agreement(Generic[T]):
    """Tracks how workers declare each queue or schedule, and whether those declarations have stopped changing.

    One instance covers either queues or schedules.
    """

    def __init__(self, now: float) -> None:
        self.versions: dict[str, set[T]] = {}
        """The distinct declarations that workers currently make for each name."""
        self._began = now
        self._changed: dict[str, float] = {}
        """The time at which each name's declarations last changed, if that was recent."""

    def update(self, declared: Iterable[tuple[str, T]], now: float) -> None:
        """Replace the known declarations with those of all live workers, and note which names have changed."""
        versions: dict[str, set[T]] = {}
        for name, version in declared:
            versions.setdefault(name, set()).add(version)
        self._changed = {name: time for name, time in self._changed.items() if now < time + AGREEMENT_PERIOD}
        for name in versions.keys() | self.versions.keys():
            if versions.get(name) != self.versions.get(name):
                self._changed[name] = now
        self.versions = versions

    def is_stable(self, name: str, now: float) -> bool:
        """Return True if a name's declarations, or their absence, have been unchanged for `AGREEMENT_PERIOD`."""
        return now >= self._changed.get(name, self._began) + AGREEMENT_PERIOD
