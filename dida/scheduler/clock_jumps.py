"""Notices when the time of day jumps forward, which would make all stored data look expired."""

from __future__ import annotations

from twisted.logger import Logger

MAX_JUMP = 3600.0
"""Seconds by which the time of day may gain on the steady clock between two looks."""
DOUBT = 86_400.0
"""Seconds after which a larger jump is taken to be right."""

_log = Logger()


class ClockJumps:
    """`what` names the data that expires. `now` is the steady clock and `wall` the time of day, both in seconds."""

    def __init__(self, what: str, now: float, wall: float) -> None:
        self._what = what
        self._offset = wall - now
        self._doubted_until: float | None = None

    def is_plausible(self, now: float, wall: float) -> bool:
        """Return False after a jump, until the clock is set back or DOUBT has passed."""
        if (jump := wall - now - self._offset) > MAX_JUMP:
            if self._doubted_until is None:
                self._doubted_until = now + DOUBT
                text = "the clock has jumped {hours:,.0f} h forward, so no {what} expire for a day: check the time"
                _log.warn(text, hours=jump / 3600, what=self._what)
            if now < self._doubted_until:
                return False
        self._offset, self._doubted_until = wall - now, None
        return True
