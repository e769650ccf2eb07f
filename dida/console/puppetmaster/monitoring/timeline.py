"""Merges the events that several nodes report into one sequence, in which each message appears once."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heapreplace

from dida.protocols.wire.monitor import Event

STARTED, STOPPED, SKIPPED = "started", "stopped", "skipped"
"""The kinds of events that the console generates itself, and that no node reports."""
SIGNALLED = "signalled"
"""The kind of event for a node that the console has paused or resumed."""
CUT, HEALED = "cut", "healed"
"""The kinds of events for the console's changes to the network. They belong to no node's lifeline."""

MAX_REMEMBERED_MESSAGES = 100_000
"""How many recent messages are remembered, in order to drop the second report of each."""


class Timeline:
    """Buffers the events that have not been shown yet, in one queue for each reporting node.

    A node's events keep their order. If both sender and receiver report a message, the first report is used. Every node
    reports a request before its reply, so no reply comes before its request, whatever the nodes' clocks say.
    """

    def __init__(self) -> None:
        self._waiting: dict[str, deque[Event]] = {}
        self._reporters: OrderedDict[str, str] = OrderedDict()
        """For each recent message, the node whose report is shown."""

    def add(self, reporter: str, events: Iterable[Event]) -> None:
        """Append a node's next events."""
        self._waiting.setdefault(reporter, deque()).extend(events)

    def waiting(self) -> dict[str, int]:
        """Return how many events of each node are waiting."""
        return {reporter: len(events) for reporter, events in self._waiting.items() if events}

    def take(self, due: dict[str, int]) -> Iterator[Event]:
        """Remove and yield events in time order, until all events that `due` counts have been removed.

        `due` is an earlier result of `waiting`, with a number of events for each node. If two nodes report the same
        message, the second report is dropped.
        """
        due = dict(due)
        heads = [(events[0].time, reporter) for reporter, events in self._waiting.items() if events]
        heapify(heads)
        while due and heads:
            reporter = heads[0][1]
            events = self._waiting[reporter]
            event = events.popleft()
            if events:
                heapreplace(heads, (events[0].time, reporter))
            else:
                heappop(heads)

            if (left := due.pop(reporter, 0)) > 1:
                due[reporter] = left - 1
            if self._is_first_report(reporter, event):
                yield event

    def _is_first_report(self, reporter: str, event: Event) -> bool:
        if not event.message:
            return True
        first = self._reporters.setdefault(event.message, reporter)
        if len(self._reporters) > MAX_REMEMBERED_MESSAGES:
            self._reporters.popitem(last=False)
        return first == reporter
