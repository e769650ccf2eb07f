"""Tracks the queues that have work, so that the scheduler's loop (its *tick*) can skip the blocked (*resting*) ones.

A queue rests while a visit would neither start nor move any of its runs. It is woken by each change of its own runs or
settings, by each change of the workers or their code, and by the time or the free capacity that its `Rest` names. So
runs start in the same order as if every tick visited every queue, and waking a queue too often is harmless. Nothing
here is stored.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterator
from itertools import count
from math import inf
from typing import Generic, NamedTuple, Protocol, TypeVar

from sortedcontainers import SortedList

from dida.scheduler.ledger.queueing.labels import LabelledSteps, Need
from dida.scheduler.ledger.store.rows import Job

MAX_QUEUES_WITHOUT_RESTS = 4
"""The number of active queues above which the scheduler begins to skip the blocked ones.

With fewer queues, visiting them all is cheaper. Once begun, skipping goes on for as long as any queue is resting.
"""


class Rest(NamedTuple):
    """What a blocked queue is waiting for: the time `until`, or free worker capacity for `need`.

    The scheduler skips the queue until then, unless the queue, the workers or their code change first.
    """

    until: float = inf
    need: Need | None = None
    order: tuple[int, int] = (0, 0)
    """The queue's sort key among the resting queues that wait for the same `need`."""


class _Queue(Protocol):
    """What this module uses of a `dida.scheduler.ledger.queueing.queues.Backlog`."""

    is_awake: bool
    running: set[Job]

    def may_start_runs(self) -> bool: ...
    def rest(self, room: int, now: float) -> Rest | None: ...


Q = TypeVar("Q", bound=_Queue)


class ActiveQueues(Generic[Q]):
    """The queues that have work, in the order in which they got it.

    Ticks visit the *awake* ones, and skip the *resting* ones, which cannot start a run for now.
    """

    def __init__(self, labels: LabelledSteps) -> None:
        self.numbers: dict[Q, int] = {}
        """Each active queue's sequence number, in the order in which the queues stopped being idle."""
        self.awake: list[Q] = []
        """The queues that ticks visit, sorted by `numbers`. Copy the list for a loop that may change a queue."""
        self.resting: dict[Q, tuple[Rest, int]] = {}
        """The resting queues, each with what it waits for and the number of its running runs."""
        self.resting_with_runs: set[Q] = set()
        """The resting queues that still have runs to start."""
        self.running_at_rest = 0
        self._labels = labels
        self._next_number = count()
        self._timers = SortedList()
        self._lines: dict[Need, SortedList] = {}
        self._conditions: object = None

    def __iter__(self) -> Iterator[Q]:
        return iter(self.numbers)

    def add(self, backlog: Q) -> None:
        """Let the next tick visit a queue that was idle or resting."""
        if backlog in self.resting:
            self._end_rest(backlog)
        else:
            self.numbers[backlog] = next(self._next_number)
        backlog.is_awake = True
        insort(self.awake, backlog, key=self.numbers.__getitem__)

    def discard(self, backlog: Q) -> None:
        """Forget a queue that is idle or deleted."""
        if backlog in self.resting:
            self._end_rest(backlog)
        elif backlog.is_awake:
            self.awake.remove(backlog)
        backlog.is_awake = False
        self.numbers.pop(backlog, None)

    def wake_due(self, conditions: object, now: float) -> None:
        """Wake the resting queues whose wake-up time has come.

        `conditions` is a fingerprint of the workers and their code. If it has changed since the last call, wake all
        resting queues.
        """
        if conditions != self._conditions:
            self._conditions = conditions
            for backlog in list(self.resting):
                self.add(backlog)
        while self.next_timer <= now:
            self.add(self._timers[0][-1])

    @property
    def next_timer(self) -> float:
        """The time at which a resting queue's rate allows another start."""
        return float(self._timers[0][0]) if self._timers else inf

    @property
    def needs(self) -> list[Need]:
        """The kinds of worker capacity for which resting queues are waiting."""
        return list(self._lines)

    def wake_next_for(self, need: Need) -> Q | None:
        """If there is free capacity for `need`, wake and return the first resting queue that waits for it."""
        if need not in self._lines or self._labels.free(need) <= 0:
            return None
        backlog: Q = self._lines[need][0][-1]
        self.add(backlog)
        return backlog

    def let_rest(self, room: int, now: float) -> None:
        """Stop visiting the queues that are blocked for now. `room` is the total number of worker threads."""
        for backlog in self.awake:
            if (rest := backlog.rest(room, now)) is not None:
                self._begin_rest(backlog, rest)
        self.awake = [backlog for backlog in self.awake if backlog.is_awake]

    def _begin_rest(self, backlog: Q, rest: Rest) -> None:
        backlog.is_awake = False
        self.resting[backlog] = rest, len(backlog.running)
        self.running_at_rest += len(backlog.running)
        if backlog.may_start_runs():
            self.resting_with_runs.add(backlog)

        if rest.need is not None:
            if rest.need not in self._lines:
                self._lines[rest.need] = SortedList()
            self._lines[rest.need].add((rest.order, backlog))
        elif rest.until < inf:
            self._timers.add((rest.until, self.numbers[backlog], backlog))

    def _end_rest(self, backlog: Q) -> None:
        rest, running = self.resting.pop(backlog)
        self.running_at_rest -= running
        self.resting_with_runs.discard(backlog)

        if rest.need is not None:
            self._lines[rest.need].remove((rest.order, backlog))
            if not self._lines[rest.need]:
                del self._lines[rest.need]
        elif rest.until < inf:
            self._timers.remove((rest.until, self.numbers[backlog], backlog))
