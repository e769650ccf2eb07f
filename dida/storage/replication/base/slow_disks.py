"""Decides when a member's disk is so slow that the member should step out of the view, and when it may return.

Every commit waits for every member, so one slow disk slows them all. Members tell each other in their heartbeats how
long their syncs take, because on a busy machine they would all exceed any fixed threshold. A member that is far slower
than a majority calls itself slow, and the next change of the view leaves it out, as it does one with a full disk. It
then makes trial syncs, and asks to return once those have been quick for a while.

Nothing here affects safety: it only chooses among the views that `dida.storage.replication.views.next_view` allows
anyway.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from math import inf

from attrs import Factory, define

SAMPLES = 5
"""Most of so many syncs must be slow, so that one stall does not count."""
LATEST = 3
"""The number of syncs whose slowest a member reports to the others."""
HARMLESS = 0.1
"""The seconds up to which a sync is never slow, however quick the others are."""
FAR_SLOWER = 10
"""A member steps out if its syncs take so many times as long as those of a majority."""
COMPARABLE = 3
"""It may return if they take at most so many times as long. The gap between the two factors keeps it from flapping."""
PROBATION = 5
"""For so many periods its trial syncs must be quick. This doubles with each relapse, up to MAX_PROBATION."""
MAX_PROBATION = 300
FORGIVEN_AFTER = 3600.0
"""The seconds after its return from which stepping out again is no relapse."""
ALARMING = 1.0
"""The seconds from which syncs are reported as slow even if all members' are."""


@define
class SlowDisks:
    """What one replica knows about the speed of its own disk, and of the other members' disks."""

    period: float
    """The seconds for which a member must be far slower before it steps out. This is --ping-timeout."""
    is_slow: bool = False
    """True while this member should be left out."""
    slow_peers: set[str] = Factory(set)
    longest_anywhere: float = 0.0
    """The `longest` of the slowest member, for which timeouts must allow."""
    worst: float = 0.0
    """About the seconds that its slowest sync has taken within the length of a probation, once it has stepped out."""
    _worst_at: float = -inf
    _own: deque[float] = Factory(lambda: deque([0.0] * SAMPLES, SAMPLES))
    _peers: dict[str, float] = Factory(dict)
    """The `longest` of each member that has reported it. Earlier releases do not."""
    _usual: float = 0.0
    """The seconds within which a majority has synced, when that was last known."""
    _since: float = inf
    """Since when the syncs have contradicted `is_slow`."""
    _probation: float = PROBATION
    _returned: float = -inf

    @property
    def typical(self) -> float:
        """The median of the seconds that its recent syncs have taken."""
        return sorted(self._own)[SAMPLES // 2]

    @property
    def longest(self) -> float:
        """The seconds that the slowest of its latest syncs has taken."""
        return max(list(self._own)[-LATEST:])

    @property
    def is_alarming(self) -> bool:
        """True if an operator should look at the disk."""
        return self.is_slow or self.typical >= ALARMING

    @property
    def wants_trial(self) -> bool:
        """True if it should sync even with nothing to write, so that it is not judged by old figures."""
        return self.is_slow or self.longest > HARMLESS

    def on_sync(self, seconds: float) -> None:
        """Note how long a sync of its own has taken."""
        self._own.append(round(seconds, 4))

    def on_peer(self, peer: str, seconds: float | None, is_slow: bool) -> None:
        """Note what another member has said about its disk."""
        if seconds is not None:
            self._peers[peer] = seconds
        if is_slow:
            self.slow_peers.add(peer)
        else:
            self.slow_peers.discard(peer)

    def on_view(self, members: Collection[str]) -> None:
        """Forget those that are no longer members."""
        self._peers = {peer: seconds for peer, seconds in self._peers.items() if peer in members}
        self.slow_peers.intersection_update(members)

    def on_admitted(self, now: float) -> None:
        """End the probation of a node that has entered a view. Its first heartbeat would have it dropped again."""
        self._set(False, now)

    def review_as_member(self, others: Collection[str], majority: int, now: float) -> None:
        """Decide whether it is slow. It is not unless `majority` of the `others`, who mean to stay, are far quicker."""
        times = sorted(self._peers[peer] for peer in others if peer in self._peers)
        self.longest_anywhere = max([self.longest, *self._peers.values()])
        if len(times) < max(majority, len(others)):
            self._set(False, now)
            return
        self._usual = times[majority - 1]
        if self.typical <= max(HARMLESS, FAR_SLOWER * self._usual):
            self._set(False, now)
        elif not self.is_slow:
            self._since = min(self._since, now)
            if now >= self._since + self.period:
                self._set(True, now)

    def allow_for(self, others: Iterable[float]) -> None:
        """Without a view: let timeouts allow for its own syncs, and for those that the other nodes report."""
        self.longest_anywhere = max([self.longest, *others])

    def review_outside(self, now: float) -> None:
        """Decide whether a member that has stepped out may return."""
        if 2 * self.longest >= self.worst or now >= self._worst_at + self._probation * self.period:
            self._note_worst(now)
        if not self.is_slow or self.longest > max(HARMLESS / 2, COMPARABLE * self._usual):
            self._since = inf
            return
        self._since = min(self._since, now)
        if now >= self._since + self._probation * self.period:
            self._set(False, now)

    def admits(self, seconds: float, staying: int, majority: int) -> bool:
        """Return True if a slow node may join after all, because it is needed, or the members are no quicker.

        `seconds` is its `worst`.
        """
        times = sorted([self.typical, *self._peers.values()])
        if staying < majority:
            return True
        return len(times) >= majority and seconds <= COMPARABLE * times[majority - 1]

    def _note_worst(self, now: float) -> None:
        self.worst = self.longest
        self._worst_at = now

    def _set(self, is_slow: bool, now: float) -> None:
        if is_slow:
            self._note_worst(now)
            is_relapse = now < self._returned + FORGIVEN_AFTER
            self._probation = min(2 * self._probation, MAX_PROBATION) if is_relapse else PROBATION
        elif self.is_slow:
            self._returned = now
        self.is_slow = is_slow
        self._since = inf
