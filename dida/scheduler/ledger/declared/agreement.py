"""Tracks what the living workers declare under each name, and for how long that has been so.

Nothing here is stored. A new leader starts every period again, so a change of leader can only delay a decision.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

T = TypeVar("T")

AGREEMENT_PERIOD = 30.0
"""The seconds for which a declaration must be the only one before it is applied."""


class Agreement(Generic[T]):
    """The declarations of one kind, either queues or schedules."""

    def __init__(self, now: float) -> None:
        self.versions: dict[str, set[T]] = {}
        """The different declarations of each name."""
        self._began = now
        self._changed: dict[str, float] = {}
        """When the versions of a name last changed, if that was recently."""

    def update(self, declared: Iterable[tuple[str, T]], now: float) -> None:
        """Take the declarations of all living workers."""
        versions: dict[str, set[T]] = {}
        for name, version in declared:
            versions.setdefault(name, set()).add(version)
        self._changed = {name: time for name, time in self._changed.items() if now < time + AGREEMENT_PERIOD}
        for name in versions.keys() | self.versions.keys():
            if versions.get(name) != self.versions.get(name):
                self._changed[name] = now
        self.versions = versions

    def is_stable(self, name: str, now: float) -> bool:
        """Return True if a name has had the same versions, or none, for a whole period."""
        return now >= self._changed.get(name, self._began) + AGREEMENT_PERIOD
