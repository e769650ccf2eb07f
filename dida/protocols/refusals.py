"""Lines in the log about clients that are refused: each once in a while, so that nobody can fill the log."""

from __future__ import annotations

from typing import Any

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

LOG_INTERVAL = 60.0
"""Shortest interval between two equal lines, in seconds."""
MAX_LOGGED = 1000
"""The most lines in that time."""

_log = Logger()


class Refusals:
    """Those of one port."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._logged_at: dict[str, float] = {}
        """By line, the oldest first."""

    def log(self, peer: Any, why: str, what: str = "closed a connection") -> None:
        """Log a refusal of the client at the address `peer`. `why` must have nothing that the client has sent."""
        line, now = f"{what} from {getattr(peer, 'host', peer)}: {why}", self._clock.seconds()
        while self._logged_at and now - self._logged_at[oldest := next(iter(self._logged_at))] >= LOG_INTERVAL:
            del self._logged_at[oldest]
        if line not in self._logged_at and len(self._logged_at) < MAX_LOGGED:
            self._logged_at[line] = now
            _log.warn("{line}", line=line)
