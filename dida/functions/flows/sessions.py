"""A worker's cache of suspended flows. Without it, each turn would replay the flow's whole history.

The most recently used flows are cached, up to `MAX_RECENT_FLOWS`. In a larger batch, that alone would evict each flow
just before its turn. So older ones that wait for a call stay too, while there is room. These *extra* flows never
displace a recent one. All of them together must fit in `MAX_CACHED_BYTES`.

A process seldom gets memory back from the flows that it evicts. So the cache tries to stop growing before the room runs
out, and to reuse what it has from then on.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from dida.blobs.references import value_reference
from dida.functions.flows.replay import Replay
from dida.protocols.wire.flows import Turn, Turned

MAX_RECENT_FLOWS = 2000
"""How many of the most recently used flows are cached, whatever they wait for, if they fit in `MAX_CACHED_BYTES`."""
MAX_CACHED_BYTES = 2**27
"""The limit on the total size of the cached flows' inputs and events. A blob counts for a fraction of its size."""
EXTRA_FLOW_TTL_SECONDS = 600.0
"""Seconds until a cached flow expires, once it is no longer among the most recently used.

The limit is needed because the flow may have moved to another worker.
"""
TRIMMED_PER_TURN = 4
"""The most flows that `trim` evicts after one turn. Closing thousands at once would delay other turns."""


class Sessions:
    """An LRU cache of suspended flows.

    Evicted flows are put in the list `evicted`. The caller must close them, since closing a flow runs its code.

    Besides the `max_flows` most recently used flows, older ones may stay while `has_room()` reports free memory. While
    `may_grow()` is false, the cache tries to keep them from enlarging it. `now()` returns the time in seconds.
    """

    def __init__(
        self,
        max_flows: int = MAX_RECENT_FLOWS,
        has_room: Callable[[], bool] = lambda: False,
        now: Callable[[], float] = lambda: 0.0,
        may_grow: Callable[[], bool] = lambda: True,
    ) -> None:
        self.evicted: list[Replay] = []
        self._max_flows = max_flows
        self._has_room = has_room
        self._now = now
        self._may_grow = may_grow
        self._kept: dict[str, tuple[tuple[str, int], Replay]] = {}
        """Maps a run id to its next turn's (session, number) and its flow. Each run is in `_recent` or `_extra`."""
        self._recent: OrderedDict[str, None] = OrderedDict()
        self._extra: OrderedDict[str, float] = OrderedDict()
        """The expiry time of each flow that is cached beyond the recent ones, by run id."""
        self._bytes = 0
        self._fitting_bytes = 0
        """The cache's peak size while there was memory to grow. It caps the flows beyond the recent ones."""

    def take(self, turn: Turn) -> Replay | None:
        """Remove and return the flow that a turn continues, if it is here."""
        if turn.run in self._kept:
            expected, replay = self._pop(turn.run)
            if expected == (turn.session, turn.number):
                return replay
            self.evicted.append(replay)
        return None

    def __contains__(self, run: str) -> bool:
        return run in self._kept

    def expects(self, turn: Turn) -> bool:
        """Return True if the turn is the next one of a flow that is here."""
        return turn.run in self._kept and self._kept[turn.run][0] == (turn.session, turn.number)

    def keep(self, turn: Turn, replay: Replay, reply: Turned) -> None:
        """Keep a flow for the turn after this one, unless it has ended."""
        if turn.run in self._kept:
            self._evict_run(turn.run)
        if reply.more or not replay.closed:
            replay.bytes += _size(turn.input) + sum(200 + _size(event.value) for event in turn.events)
            self._kept[turn.run] = (turn.session, turn.number + 1), replay
            self._bytes += replay.bytes
            self._recent[turn.run] = None

        if len(self._recent) > self._max_flows:
            self._demote(next(iter(self._recent)))
        if self._extra and replay.open_calls:  # otherwise this is no turn of a batch
            self._evict_surplus()
        while self._bytes > MAX_CACHED_BYTES:
            self._evict_oldest()
        if self._extra:
            self.trim(TRIMMED_PER_TURN)

    def trim(self, most: int) -> None:
        """Evict up to `most` older flows, if they have expired or memory is short.

        The `max_flows` most recently used flows are never evicted here.
        """
        for _ in range(min(most, len(self._extra))):
            run, expires_at = next(iter(self._extra.items()))
            if self._now() < expires_at and self._has_room():
                return
            self._evict_run(run)

    def evict(self, keep: int) -> None:
        """Evict the oldest flows until at most `keep` remain."""
        while len(self._kept) > keep:
            self._evict_oldest()

    def _demote(self, run: str) -> None:
        """Take a flow off the list of the most recently used.

        The flow stays cached, with an expiry time, if it is waiting for a call and there is free memory. Otherwise it
        is evicted.
        """
        _, replay = self._kept[run]
        if replay.open_calls and self._has_room():
            del self._recent[run]
            self._extra[run] = self._now() + EXTRA_FLOW_TTL_SECONDS
        else:
            self._evict_run(run)

    def _evict_surplus(self) -> None:
        """Evict older flows until the cache is no larger than its peak size from when it had memory to grow.

        Only the flows in `_extra` are evicted. The newest of them go first, since a batch needs the oldest ones
        soonest.
        """
        if self._may_grow():
            self._fitting_bytes = min(MAX_CACHED_BYTES, max(self._fitting_bytes, self._bytes))
        while self._extra and self._bytes > self._fitting_bytes:
            self._evict_run(next(reversed(self._extra)))

    def _evict_oldest(self) -> None:
        self._evict_run(next(iter(self._extra or self._recent)))

    def _evict_run(self, run: str) -> None:
        _, replay = self._pop(run)
        self.evicted.append(replay)

    def _pop(self, run: str) -> tuple[tuple[str, int], Replay]:
        kept = self._kept.pop(run)
        self._recent.pop(run, None)
        self._extra.pop(run, None)
        self._bytes -= kept[1].bytes
        return kept


def _size(text: str) -> int:
    """Return the number of bytes that the cache charges for a value.

    A blob is charged only a fraction of its size. Otherwise a flow with one large blob would be evicted, and so
    replayed, on every turn.
    """
    return len(text) + (min(large.size, MAX_CACHED_BYTES) // 16 if (large := value_reference(text)) else 0)
