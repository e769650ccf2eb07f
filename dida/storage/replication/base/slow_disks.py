"""Decides when a member's disk is so slow that it should leave the *view* (member list), and when it may return.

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

MEDIAN_SYNC_SAMPLES = 5
"""The number of recent syncs whose median decides whether a disk is slow, so that one stall does not count."""
REPORTED_SYNC_SAMPLES = 3
"""How many of its latest syncs a member considers when it reports its longest sync time to the others."""
HARMLESS_SYNC_SECONDS = 0.1
"""The longest sync time, in seconds, that never forces a member to leave.

A member that has already left may need faster syncs than this to return.
"""
STEP_OUT_FACTOR = 10
"""The slowdown factor above which a member leaves: its sync time divided by the majority's sync time.

The member stays anyway if its sync time is at most `HARMLESS_SYNC_SECONDS`.
"""
RETURN_FACTOR = 3
"""The slowdown factor up to which a node may return: its sync time divided by the majority's sync time.

It is well below `STEP_OUT_FACTOR` to prevent flapping. A sync time of up to half of `HARMLESS_SYNC_SECONDS` is fast
enough, whatever the factor.
"""
PROBATION_TIMEOUTS = 5
"""How long a slow disk must be fast again before its node returns, in ping timeouts.

The wait doubles whenever the disk soon becomes slow again, up to `MAX_PROBATION_TIMEOUTS`.
"""
MAX_PROBATION_TIMEOUTS = 300
RELAPSE_WINDOW_SECONDS = 3600.0
"""How long after a node's return a slow disk counts as a relapse.

A relapse doubles the node's next wait to return. After this window, the wait goes back to `PROBATION_TIMEOUTS`.
"""
ALARMING_SYNC_SECONDS = 1.0
"""The sync time in seconds from which a disk is reported as slow, even if all members' disks are equally slow."""


@define
class SlowDisks:
    """What one replica knows about the speed of its own disk, and of the other members' disks."""

    period: float
    """The seconds for which a disk must be far slower than the others before its member leaves the view.

    It equals `--ping-timeout`.
    """
    is_slow: bool = False
    """True while this node's disk is so slow that it should be left out of the view."""
    slow_peers: set[str] = Factory(set)
    longest_anywhere: float = 0.0
    """The longest recent sync time of any member, in seconds. Timeouts must allow for it."""
    worst: float = 0.0
    """This node's longest recent sync time in seconds, while it is out of the view because of a slow disk.

    It covers a period about as long as the node's wait to return.
    """
    _worst_at: float = -inf
    _own: deque[float] = Factory(lambda: deque([0.0] * MEDIAN_SYNC_SAMPLES, MEDIAN_SYNC_SAMPLES))
    _peers: dict[str, float] = Factory(dict)
    """The longest recent sync time that each member has reported, in seconds."""
    _usual: float = 0.0
    """The last known sync time of the majority, in seconds: a majority of the members sync at least this fast."""
    _since: float = inf
    """When this node's sync times began to contradict `is_slow`, or infinity if they agree with it."""
    _probation: float = PROBATION_TIMEOUTS
    _returned: float = -inf

    @property
    def typical(self) -> float:
        """The median duration of this node's recent syncs, in seconds."""
        return sorted(self._own)[MEDIAN_SYNC_SAMPLES // 2]

    @property
    def longest(self) -> float:
        """The longest duration among this node's latest syncs, in seconds."""
        return max(list(self._own)[-REPORTED_SYNC_SAMPLES:])

    @property
    def is_alarming(self) -> bool:
        """True if an operator should look at the disk."""
        return self.is_slow or self.typical >= ALARMING_SYNC_SECONDS

    @property
    def wants_trial(self) -> bool:
        """True if this node should sync even with nothing to write, so that it is not judged by old timings."""
        return self.is_slow or self.longest > HARMLESS_SYNC_SECONDS

    def on_sync(self, seconds: float) -> None:
        """Record how long one of this node's syncs took."""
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
        """Forget the disk speeds of nodes that are no longer members."""
        self._peers = {peer: seconds for peer, seconds in self._peers.items() if peer in members}
        self.slow_peers.intersection_update(members)

    def on_admitted(self, now: float) -> None:
        """Stop counting this node as slow once it has entered a view.

        Otherwise its first heartbeat would get it removed again.
        """
        self._set(False, now)

    def review_as_member(self, others: Collection[str], majority: int, now: float) -> None:
        """Decide whether this node's disk is so slow that the node should leave the view.

        `others` are the members that intend to stay. The disk counts as slow only if at least `majority` of them sync
        far faster.
        """
        times = sorted(self._peers[peer] for peer in others if peer in self._peers)
        self.longest_anywhere = max([self.longest, *self._peers.values()])
        if len(times) < max(majority, len(others)):
            self._set(False, now)
            return
        self._usual = times[majority - 1]
        if self.typical <= max(HARMLESS_SYNC_SECONDS, STEP_OUT_FACTOR * self._usual):
            self._set(False, now)
        elif not self.is_slow:
            self._since = min(self._since, now)
            if now >= self._since + self.period:
                self._set(True, now)

    def allow_for(self, others: Iterable[float]) -> None:
        """Update `longest_anywhere`, the sync time that timeouts allow for, while this node is in no view.

        `others` are the sync times that other nodes report. This node's own sync times count too.
        """
        self.longest_anywhere = max([self.longest, *others])

    def review_outside(self, now: float) -> None:
        """Decide whether this node, which left the view because of a slow disk, is fast enough to return."""
        if 2 * self.longest >= self.worst or now >= self._worst_at + self._probation * self.period:
            self._note_worst(now)
        if not self.is_slow or self.longest > max(HARMLESS_SYNC_SECONDS / 2, RETURN_FACTOR * self._usual):
            self._since = inf
            return
        self._since = min(self._since, now)
        if now >= self._since + self._probation * self.period:
            self._set(False, now)

    def admits(self, seconds: float, staying: int, majority: int) -> bool:
        """Return True if a node with a slow disk may join anyway.

        It may join if it is needed for a majority, or if the members are not much faster. `seconds` is its worst sync
        time. In the second case, that must be at most `RETURN_FACTOR` times the majority's sync time.
        """
        times = sorted([self.typical, *self._peers.values()])
        if staying < majority:
            return True
        return len(times) >= majority and seconds <= RETURN_FACTOR * times[majority - 1]

    def _note_worst(self, now: float) -> None:
        self.worst = self.longest
        self._worst_at = now

    def _set(self, is_slow: bool, now: float) -> None:
        if is_slow:
            self._note_worst(now)
            is_relapse = now < self._returned + RELAPSE_WINDOW_SECONDS
            self._probation = min(2 * self._probation, MAX_PROBATION_TIMEOUTS) if is_relapse else PROBATION_TIMEOUTS
        elif self.is_slow:
            self._returned = now
        self.is_slow = is_slow
        self._since = inf
