"""The flows that a worker keeps between turns. Without them, each turn would replay the whole history.

The most recently used flows are always kept. In a larger batch, that alone would evict each flow just before its turn.
So older ones that wait for a call are kept too, while there is room. These extra flows never displace a recent one.

A process seldom gets memory back from the flows that it evicts. So the cache stops growing before the room runs out,
and from then on only reuses what it has.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from dida.blobs.references import value_reference
from dida.functions.flows.replay import Replay
from dida.protocols.wire.flows import Turn, Turned

MAX_FLOWS = 2000
"""The number of recent flows, which are kept whatever they wait for."""
MAX_BYTES = 2**27
"""The most bytes of the events that all kept flows have been given."""
EXTRA_SECONDS = 600.0
"""How long an extra flow is kept. Its turn may never come, since it may have gone on at another worker."""
TRIMMED_PER_TURN = 4
"""The most extra flows that one turn trims. Closing thousands at once would hold up other turns."""


class Sessions:
    """The least recently used flows are moved to `evicted`. The owner closes them, since that runs their code.

    `has_room` says whether there is memory for extra flows, `may_grow` whether there is enough for even more of them,
    and `now` returns the time in seconds.
    """

    def __init__(
        self,
        max_flows: int = MAX_FLOWS,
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
        """By run: the session and number of its next turn, and its flow. Each run is either recent or extra."""
        self._recent: OrderedDict[str, None] = OrderedDict()
        self._extra: OrderedDict[str, float] = OrderedDict()
        """By run: the time at which it expires."""
        self._bytes = 0
        self._fitting_bytes = 0
        """The most bytes of events that the kept flows have had while the cache could still grow."""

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
        while self._bytes > MAX_BYTES:
            self._evict_oldest()
        if self._extra:
            self.trim(TRIMMED_PER_TURN)

    def trim(self, most: int) -> None:
        """Evict up to `most` extra flows that have expired, or for which there is no room."""
        for _ in range(min(most, len(self._extra))):
            run, expires_at = next(iter(self._extra.items()))
            if self._now() < expires_at and self._has_room():
                return
            self._evict_run(run)

    def evict(self, keep: int) -> None:
        """Keep at most so many flows."""
        while len(self._kept) > keep:
            self._evict_oldest()

    def _demote(self, run: str) -> None:
        """Turn a recent flow into an extra one, or else evict it."""
        _, replay = self._kept[run]
        if replay.open_calls and self._has_room():
            del self._recent[run]
            self._extra[run] = self._now() + EXTRA_SECONDS
        else:
            self._evict_run(run)

    def _evict_surplus(self) -> None:
        """Evict the newest extra flows until the rest fit. In a batch, the turns of the oldest come first."""
        if self._may_grow():
            self._fitting_bytes = min(MAX_BYTES, max(self._fitting_bytes, self._bytes))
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
    """A large value counts in part: a flow that holds just one should not be replayed for every turn."""
    return len(text) + (min(large.size, MAX_BYTES) // 16 if (large := value_reference(text)) else 0)
