"""Makes a worker refuse new steps for a while after it has run out of a resource, such as threads or memory."""

from __future__ import annotations

from typing import Any

from twisted.logger import Logger

from dida.process.shortage import lack_of_descriptors

SHORTAGE_LOG_INTERVAL = 10.0
"""Shortest interval between two log lines about a shortage, in seconds."""

_log = Logger()


class Shortage:
    """Remembers a worker's latest resource shortage, after which it refuses new steps for `lasts` seconds."""

    def __init__(self, reactor: Any, lasts: float) -> None:
        self.lasts = lasts
        self._reactor = reactor
        self._what = ""
        self._until = 0.0
        self._logged = float("-inf")

    def note(self, what: str) -> None:
        """Record that the worker has run out of `what`, so that it refuses new steps for a while."""
        now = self._reactor.seconds()
        self._what = what
        self._until = now + self.lasts
        if now >= self._logged + SHORTAGE_LOG_INTERVAL:
            self._logged = now
            _log.warn("no more {what}: steps are passed on to other workers", what=what)

    def now(self) -> str:
        """Return the resource that the worker lacks for another step, or an empty string."""
        if self._reactor.seconds() < self._until:
            return self._what
        return lack_of_descriptors()
