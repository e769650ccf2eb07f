"""Logs refused clients with a rate limit, so that nobody can fill the log."""

from __future__ import annotations

from typing import Any

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

LOG_INTERVAL = 60.0
"""The minimum time between two identical messages of one `Refusals`, in seconds."""
MAX_LOGGED = 1000
"""The most distinct messages that one `Refusals` logs within `LOG_INTERVAL`."""

_log = Logger()


class Refusals:
    """The rate-limited log of the clients that one port has refused."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._logged_at: dict[str, float] = {}
        """The time at which each recent message was logged, oldest first."""

    def log(self, peer: Any, why: str, what: str = "closed a connection") -> None:
        """Log that the client at `peer` was refused. `why` must not contain anything that the client has sent."""
        line, now = f"{what} from {getattr(peer, 'host', peer)}: {why}", self._clock.seconds()
        while self._logged_at and now - self._logged_at[oldest := next(iter(self._logged_at))] >= LOG_INTERVAL:
            del self._logged_at[oldest]
        if line not in self._logged_at and len(self._logged_at) < MAX_LOGGED:
            self._logged_at[line] = now
            _log.warn("{line}", line=line)
