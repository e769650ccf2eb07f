"""Notices when the time of day jumps forward, which would make all stored data look expired."""

from __future__ import annotations

from collections.abc import Callable

MAX_JUMP_SECONDS = 3600.0
"""The most seconds that the wall clock may gain on the monotonic one between two checks. More is a jump."""
DOUBT = 86_400.0
"""Seconds for which a forward jump of the wall clock is distrusted. After that, the new time is accepted."""


class ClockJumps:
    """Detects forward jumps of the wall clock, by comparing it with the monotonic clock.

    `what` names the data that expires, for the warning. `now` is monotonic and `wall` is the time of day, in seconds.
    """

    def __init__(self, what: str, now: float, wall: float, warn: Callable[[str], object] = lambda text: None) -> None:
        self._what = what
        self._warn = warn
        self._began = wall
        self._offset = wall - now
        self._doubted_until: float | None = None

    def compare_with_stored(self, now: float, newest: float, limit: float) -> None:
        """Check for a clock jump from before this process began, using the latest stored time, `newest`.

        A jump is assumed if the process began more than `limit` seconds after `newest`.
        """
        if self._began - newest > limit:
            self._began = newest
            self._offset = newest - now

    def is_plausible(self, now: float, wall: float) -> bool:
        """Return True if the wall clock can be trusted.

        After a forward jump it is distrusted until it is set back, or for `DOUBT` seconds.
        """
        jump = wall - now - self._offset
        if jump > MAX_JUMP_SECONDS:
            if self._doubted_until is None:
                self._doubted_until = now + DOUBT
                hours = f"{jump / 3600:,.0f} h"
                self._warn(f"the clock has jumped {hours} forward, so no {self._what} expire for a day: check the time")
            if now < self._doubted_until:
                return False
        self._offset = wall - now
        self._doubted_until = None
        return True

    def trusted(self, now: float, wall: float) -> float:
        """Return the wall-clock time. While a forward jump is distrusted, return the time without that jump."""
        return wall if self.is_plausible(now, wall) else now + self._offset
