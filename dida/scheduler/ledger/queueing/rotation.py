"""Shares capacity fairly among queues: processes, labelled threads, operators' rates, and the overall limit on runs.

Each kind of capacity has its own order, in which the queue that got it longest ago comes first. So a queue that keeps
getting threads does not fall behind for a process. Priorities count only within a queue. Nothing here is stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import count

from dida.scheduler.ledger.queueing.active import ActiveQueues
from dida.scheduler.ledger.queueing.epilogues import sends_periodic_task
from dida.scheduler.ledger.queueing.labels import Need
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.store.rows import Job


class Rotation:
    """Decides which queue starts a run next."""

    def __init__(self) -> None:
        self._start_numbers = count(1)

    def take_sendings(self, backlogs: Iterable[Backlog], room: int, now: float) -> Iterator[Job]:
        """Start and yield the due runs whose only purpose is to enqueue a periodic task.

        The overall limit on runs does not apply to them.
        """
        for backlog in [each for each in backlogs if each.exempt]:
            backlog.wake(room, now)
            while (job := backlog.next_to_start(room, now)) and sends_periodic_task(job):
                backlog.start(now)
                yield job

    def take(self, active: ActiveQueues[Backlog], room: int, now: float) -> Iterator[Job]:
        """Yield the runs that start now. `room` is the total number of worker threads.

        The caller must launch each run before asking for the next.
        """
        ready = []
        for backlog in list(active.awake):
            backlog.wake(room, now)
            if job := backlog.next_to_start(room, now):
                ready.append((backlog, job))
        if len(ready) > 1 or active.resting:
            yield from self._take_round_robin(ready, active, room, now)
        elif ready:
            only, job = ready[0]
            if only is not backlog:  # a later queue may have booked one of its rates
                job = only.next_to_start(room, now)
            while job:
                self._start(only, now)
                yield job
                job = only.next_to_start(room, now)

    def _take_round_robin(
        self, ready: Iterable[tuple[Backlog, Job]], active: ActiveQueues[Backlog], room: int, now: float
    ) -> Iterator[Job]:
        """Start and yield runs from several queues, in rotation.

        Several sleeping queues may wait for the same kind of capacity. They are woken one at a time, each after the
        previous queue has had its chance.
        """
        waiting = sorted((self._sort_key(backlog, job), backlog, job) for backlog, job in ready)
        woken: dict[Backlog, Need] = {}

        def wake_next(need: Need) -> None:
            while backlog := active.wake_next_for(need):
                backlog.wake(room, now)
                if job := backlog.next_to_start(room, now):
                    woken[backlog] = need
                    heappush(waiting, (self._sort_key(backlog, job), backlog, job))
                    break

        for need in active.needs:
            wake_next(need)
        while waiting:
            _, backlog, job = heappop(waiting)
            if backlog.next_to_start(room, now) is job:  # another queue may have taken the last place meanwhile
                self._start(backlog, now)
                yield job
            if following := backlog.next_to_start(room, now):
                heappush(waiting, (self._sort_key(backlog, following), backlog, following))
            if backlog in woken:
                wake_next(woken.pop(backlog))

    def _start(self, backlog: Backlog, now: float) -> None:
        backlog.last_start[backlog.next_place] = next(self._start_numbers)
        backlog.start(now)

    def _sort_key(self, backlog: Backlog, job: Job) -> tuple[bool, int, int]:
        """Return the sort key that decides which queue's next run starts first.

        Runs that need only an ordinary thread go first, so that they do not block the runs behind them. Otherwise their
        queue could miss its chance at a pool process or a labelled worker.
        """
        need = backlog.next_place
        return need is not None, backlog.last_start.get(need, 0), job.number
