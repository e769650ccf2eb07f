"""Virtual time: one heap of events, ordered by (time, number)."""

from __future__ import annotations

import heapq
from collections.abc import Callable

DONE_CHECK_INTERVAL = 0.01
"""The seconds of virtual time between two checks of the `done` condition in `Events.run`."""
MAX_EVENTS = 400_000
"""The most events that one cluster may process in a simulation. A healthy one needs about twenty thousand."""


class Storm(Exception):
    """Raised when a simulation exceeds `MAX_EVENTS`, because the nodes keep each other busy for ever."""


class Events:
    """A queue of scheduled events, with a virtual clock that jumps from one to the next."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        self.trace: Callable[[str], None] | None = None
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._number = 0

    def at(self, delay: float, event: Callable[[], None]) -> None:
        """Schedule `event` to be called after `delay` seconds."""
        self._number += 1
        heapq.heappush(self._heap, (self.now + delay, self._number, event))

    def run(self, until: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Process events up to the time `until`, or until `done()` holds, and return whether it holds.

        `done` is checked at intervals, not after each event. Raises Storm once the events of all calls together exceed
        `MAX_EVENTS`.
        """
        next_check, heap, pop = self.now, self._heap, heapq.heappop
        while heap and heap[0][0] <= until:
            if self.now >= next_check:
                if done():
                    return True
                next_check = self.now + DONE_CHECK_INTERVAL
            self.now, _, event = pop(heap)
            self.events += 1
            event()
            if self.events > MAX_EVENTS:
                raise Storm(f"{self.events} events in {self.now:.1f} s: the nodes keep each other busy")
        self.now = max(self.now, until)
        return done()

    def say(self, text: str) -> None:
        """Print a line of the trace, if there is one."""
        if self.trace is not None:
            self.trace(f"{self.now:9.4f}  {text}")
