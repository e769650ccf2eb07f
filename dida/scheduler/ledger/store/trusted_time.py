"""The time by which stored data expires, which a wrong clock cannot move.

*Trusted time* advances with the monotonic clock while a scheduler runs, and is stored so that it survives restarts and
failovers. The wall clock moves it only after showing the same difference for `HOLD_SECONDS` of running time. A stop
looks like a jump, and is believed in the same way. So if every wrong clock is corrected within that time, trusted time
is never ahead of the true time.

While the two disagree, either may be right. Data is therefore stamped with the later one, and expires by the earlier.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from attrs import define
from msgspec import Struct

TOLERANCE_SECONDS = 60.0
"""The largest difference from trusted time at which the wall clock is believed at once."""
HOLD_SECONDS = 86_400.0
"""The seconds of running time for which a clock must hold before it is believed."""
LONGEST_LIFETIME_SECONDS = 35 * 86_400.0
"""How long a clock must hold instead if it has been behind trusted time.

Trusted time lags by the length of a stop, so what it has stamped meanwhile would otherwise expire early by that much.
"""
NOTED_JUMP_SECONDS = 3600.0
"""The status has no note for a smaller jump back."""
MAX_LEADS = 8
"""The most leads that wait to be believed. A further one begins to wait when the first is believed."""


class StoredTime(Struct, frozen=True, omit_defaults=True):
    """The state of a `TrustedTime`, for the leader row and the archive."""

    time: float
    leads: tuple[tuple[float, float, bool], ...] = ()
    """Each lead of the wall clock in seconds, the seconds for which it must still hold, and an unused flag."""
    behind_for: float = 0.0
    """The seconds of running time for which the wall clock has been behind."""
    behind_at: float = 0.0
    """The trusted time at which a wall clock was last behind it, or 0."""


@define
class _Lead:
    """A reading of the wall clock that was ahead of trusted time, and that no later reading has contradicted."""

    offset: float
    """The reading, less the monotonic time."""
    due: float
    """The monotonic time from which it is believed."""


class TrustedTime:
    """A scheduler's trusted time. `now` reads the monotonic clock, and `wall` the Unix time."""

    def __init__(self, now: Callable[[], float], wall: Callable[[], float]) -> None:
        self._now = now
        self._wall = wall
        self._started_at = now()
        self._offset = wall() - now()
        """Trusted time, less the monotonic time."""
        self._leads: list[_Lead] = []
        """In ascending order. A restart or a further jump adds one, so that the earlier ones keep their progress."""
        self._behind_since: float | None = None
        self._behind_at = 0.0
        self._has_resumed = False
        self._leader_seen_at = -inf

    def earliest(self) -> float:
        """Return the time by which data expires. It has certainly come."""
        return self._read()[0]

    def latest(self) -> float:
        """Return the time with which data is stamped. It has certainly not passed."""
        return self._read()[1]

    def time(self) -> float:
        """Return trusted time itself, which lags after a stop, and does not go back with the wall clock."""
        earliest, latest = self._read()
        return earliest if earliest == latest else self._now() + self._offset

    def was_behind_within(self, seconds: float) -> bool:
        """Return True if a wall clock was recently behind, so that the times which it gave to files are too early."""
        self._read()
        return self._now() + self._offset < self._behind_at + seconds

    def notes(self) -> list[str]:
        """Return a note for the status while the wall clock is behind. One that is ahead may only have been asleep."""
        self._read()
        hours = (self._now() + self._offset - self._wall()) / 3600
        if hours * 3600 <= NOTED_JUMP_SECONDS:
            return []
        return [
            f"the clock has gone back by {hours:,.0f} h. Nothing expires by it until it has held for a day:"
            " check the time"
        ]

    def stored(self) -> StoredTime:
        """Return the state from which a later process can resume."""
        self._read()
        now = self._now()
        leads = tuple((round(it.offset - self._offset), round(it.due - now), False) for it in self._leads)
        behind_for = 0.0 if self._behind_since is None else round(now - self._behind_since)
        return StoredTime(round(now + self._offset, 3), leads, behind_for, round(self._behind_at))

    def resume(self, stored: StoredTime) -> None:
        """Continue from the state of an earlier process. A time that the leader row has given stays."""
        now = self._now()
        offset = stored.time - now
        if not self._has_resumed:
            self._offset = offset
        self._has_resumed = True

        leads = (_Lead(offset + lead, now + wait) for lead, wait, _ in stored.leads)
        self._leads = [each for each in leads if each.offset > self._offset]
        self._behind_since = now - stored.behind_for if stored.behind_for else None
        self._behind_at = min(max(self._behind_at, stored.behind_at), now + self._offset)
        self._read()

    def resume_after(self, newest: float) -> None:
        """Continue from the newest stamp in data that has no stored time. It is minus infinity if there is no data."""
        uptime = self._now() - self._started_at
        if not self._has_resumed and -inf < newest + uptime < self.time():
            self.resume(StoredTime(newest + uptime))

    def follow(self, stored: StoredTime) -> None:
        """Adopt the time that the leader has just stored. The progress of this scheduler's own clock stays."""
        if not self._has_resumed:
            self.resume(stored)
        now = self._leader_seen_at = self._now()
        self._move(stored.time - now)
        self._leads = [each for each in self._leads if each.offset > self._offset]
        if stored.behind_at > self._behind_at:
            self._behind_at = stored.behind_at
            for each in self._leads:  # the leader has stamped data without knowing of them
                each.due = max(each.due, self._due(now))

    def lead(self) -> None:
        """Note that this scheduler has loaded the ledger, so that its own clock counts from now on."""
        self._leader_seen_at = -inf

    def _read(self) -> tuple[float, float]:
        now, wall = self._now(), self._wall()
        offset = wall - now
        if offset < self._offset - TOLERANCE_SECONDS:
            self._on_behind(now, offset)
        elif offset > self._offset + TOLERANCE_SECONDS:
            self._on_ahead(now, offset)
        else:
            self._leads.clear()
            self._behind_since = None

        if offset < self._offset - TOLERANCE_SECONDS:
            return wall, now + (self._leads[-1].offset if self._leads else self._offset)
        if offset > self._offset + TOLERANCE_SECONDS:
            return now + self._offset, wall
        return wall, wall

    def _on_behind(self, now: float, offset: float) -> None:
        self._behind_at = now + self._offset
        if self._behind_since is None:
            self._behind_since = now
        if self._has_held(now, self._behind_since + HOLD_SECONDS):
            self._offset = offset
            self._leads.clear()
            self._behind_since = None
            self._behind_at = 0.0

    def _on_ahead(self, now: float, offset: float) -> None:
        self._behind_since = None
        leads = self._leads
        while leads and leads[-1].offset > offset + TOLERANCE_SECONDS:
            leads.pop()  # that clock has not held

        gain = offset - (leads[-1].offset if leads else self._offset)
        if gain > TOLERANCE_SECONDS and len(leads) < MAX_LEADS:
            leads.append(_Lead(offset, self._due(now)))

        while leads and self._has_held(now, leads[0].due):
            self._move(min(leads.pop(0).offset, offset))

    def _move(self, offset: float) -> None:
        """Set trusted time. A leap does not change the time since a clock was behind."""
        if self._behind_at and abs(offset - self._offset) > TOLERANCE_SECONDS:
            self._behind_at += offset - self._offset
        self._offset = offset

    def _due(self, now: float) -> float:
        """Return the monotonic time from which a lead that appears now is believed."""
        if not self._behind_at:
            return now + HOLD_SECONDS
        return max(now + HOLD_SECONDS, self._behind_at + LONGEST_LIFETIME_SECONDS - self._offset)

    def _has_held(self, now: float, due: float) -> bool:
        """Return True if a clock is to be believed. While another scheduler leads, only that one's clock is."""
        return now >= due and now > self._leader_seen_at + TOLERANCE_SECONDS
