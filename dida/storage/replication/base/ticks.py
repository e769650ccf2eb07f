"""Decides when a replica gets its next tick. The storage node and the simulator both follow this rule.

Every input is followed by a tick within `TICK`, and the ticks keep that pace while the replica has unfinished work.
An idle replica sleeps until its next heartbeat or deadline, but never so long that the gap would count as a stall.
"""

from __future__ import annotations

from math import inf

from attrs import define

TICK = 0.02
"""The seconds between two ticks of a busy replica."""
IDLE_TICK = 0.25
"""The longest interval between ticks, in seconds.

It must stay well below `dida.storage.replication.detection.STALL_SECONDS`, or an idle node would seem paused.
"""


@define
class TickSchedule:
    """Computes the delay until a replica's next tick. The caller owns the timer."""

    _last: float = -inf
    _idle_until: float = -inf

    def after_tick(self, due: float, now: float) -> float:
        """Return the seconds until the next tick. `due` is the result of `Replica.next_due`."""
        delay = min(max(due - now, TICK), IDLE_TICK)
        self._last = now
        self._idle_until = now + delay - TICK
        return delay

    def after_input(self, now: float) -> float | None:
        """Return a shorter delay for the next tick, in seconds, if an input has woken an idle replica.

        Return None if the scheduled tick is soon enough.
        """
        if now >= self._idle_until:
            return None
        self._idle_until = -inf
        return TICK - (now - self._last) % TICK  # when it would have come if no tick had been skipped
