"""Queues take turns for what they share: processes, labelled threads, operators' rates, and the limit of all runs.

Each kind of place has its own order, in which the queue that got one longest ago comes first. So a queue that keeps
getting threads does not lose its turn for a process. Priorities count only within a queue. Nothing here is stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import count

from dida.scheduler.ledger.labels import LabelledSteps
from dida.scheduler.ledger.queues import Backlog
from dida.scheduler.ledger.rows import Job


class Rotation:
    """Decides which queue starts a run next."""

    def __init__(self, labels: LabelledSteps) -> None:
        self._labels = labels
        self._turns = count(1)

    def take(self, backlogs: Iterable[Backlog], room: int, now: float) -> Iterator[Job]:
        """Yield the runs that start now. The caller must launch each before it asks for the next.

        `room` is the threads of all workers.
        """
        waiting: list[tuple[tuple[bool, int, int], Backlog, Job]] = []

        def line_up(backlog: Backlog, job: Job | None) -> None:
            if job is not None:
                heappush(waiting, (self._place(backlog, job), backlog, job))

        for backlog in backlogs:
            backlog.wake(room, now)
            line_up(backlog, backlog.next_to_start(room, now))
        is_contested = len(waiting) > 1
        while waiting:
            _, backlog, job = heappop(waiting)
            # Another queue may have taken the last place since this one lined up.
            if not is_contested or backlog.next_to_start(room, now) is job:
                backlog.last_turn[self._labels.need_of(job)] = next(self._turns)
                backlog.start(now)
                yield job
            line_up(backlog, backlog.next_to_start(room, now))

    def _place(self, backlog: Backlog, job: Job) -> tuple[bool, int, int]:
        """Runs that need no special place go first, since they may stand before one whose turn has come."""
        need = self._labels.need_of(job)
        return need is not None, backlog.last_turn.get(need, 0), job.number
