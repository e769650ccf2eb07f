"""Lets a few runs at a time go on while the storage is full, because only runs that end can free its memory.

A top-level run joins the lane with all its calls, and leaves it once it has ended or has nothing to do. So a workflow
gets to its end before the next one grows. What it may cost decides who joins:

- A run that is being cancelled always does.
- A postponed step does, since those are a finite number. They pause whenever they have let the stored data grow by
  `RETRIES_SHARE`, until their successes have been dropped.
- Anything else joins only while the data is within `NEW_WORK_SHARE` of its lowest size. So new work that fails or
  waits cannot use up the storage's reserve.

Nothing here is stored.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from math import inf

from attrs import Factory, define

from dida.scheduler.ledger.ended.retention import CROWDED_AGE
from dida.scheduler.ledger.life.parts import JobParts
from dida.scheduler.ledger.store.rows import COMPENSATING, ENDED, RUNNING, Job, Postponed

MAX_RUNS = 4
"""The places in the lane, and the most steps that each of its runs executes at once."""
NEW_WORK_SHARE = 0.01
"""The growth of the stored data, as a share of the storage's limit, at which no new work joins the lane."""
RETRIES_SHARE = 0.03
"""The growth of the stored data within `GROWTH_PERIOD_SECONDS`, as a share of the limit, at which the lane pauses."""
GROWTH_PERIOD_SECONDS = 2 * CROWDED_AGE
SETTLING_SECONDS = 2.0
"""How long after the storage has become full its growth is put down to the work that was already under way."""
MIN_STAY_SECONDS = 1.0
"""How long a run that has not ended holds its place. Even a failed attempt takes some of the storage's memory."""
MAX_STAY_SECONDS = 60.0
"""How long a run holds its place at most, so that steps that hang cannot block the lane. It goes on without one."""
SEARCH_INTERVAL_SECONDS = 1.0
MAX_CANDIDATES_PER_TICK = 2000


class Growth:
    """Follows the size of a full storage's data, and says what work that allows."""

    def __init__(self, now: float) -> None:
        self.allows_new_work = False
        self.allows_retries = True
        self.settled_at = now + SETTLING_SECONDS
        self._period_ends = now
        self._lowest = self._lowest_in_period = inf

    def on_size(self, stored: int, limit: int, now: float) -> None:
        """Note the bytes that are stored, and the storage's limit."""
        if now < self.settled_at:
            return
        if now >= self._period_ends:
            self._period_ends = now + GROWTH_PERIOD_SECONDS
            self._lowest_in_period = stored
        self._lowest = min(self._lowest, stored)
        self._lowest_in_period = min(self._lowest_in_period, stored)
        self.allows_new_work = stored < self._lowest + NEW_WORK_SHARE * limit
        self.allows_retries = stored < self._lowest_in_period + RETRIES_SHARE * limit


@define
class _Stay:
    """The time that a top-level run spends in the lane."""

    since: float
    started: set[tuple[str, int]] = Factory(set)
    """The steps that have started, by run and position. A step that is postponed again must wait for another stay."""


class SlowLane:
    """Chooses the runs that go on while `JobParts.halted` is set."""

    def __init__(self, jobs: JobParts) -> None:
        self.growth = Growth(jobs.environment.now())
        self.flows: list[Job] = []
        """The flows that may take turns."""
        self._jobs = jobs
        self._runs: dict[Job, _Stay] = {}
        self._candidates: deque[str] = deque()
        self._searched_at = -inf

    def take(self, next_queued: Callable[[], Job | None], room: int, now: float) -> Iterator[Job]:
        """Give slots to the runs that start now, and yield them. The caller must launch each before the next.

        `next_queued` gives a slot to the run that would start next in a storage with room.
        """
        for root in list(filter(self._may_go_on, self._runs)):
            stay = self._runs[root]
            is_at_work = yield from self._go_on(root, stay, room, now)
            if not is_at_work and (root.phase in ENDED or now >= stay.since + MIN_STAY_SECONDS):
                del self._runs[root]

        for root in self._applicants(now):
            stay = _Stay(now)
            if (yield from self._go_on(root, stay, room, now)):
                self._runs[root] = stay

        while self.growth.allows_new_work and self._has_place(now) and not self._candidates and (job := next_queued()):
            yield job
            if (root := self._root_of(job)) in self._runs:
                break
            self._runs[root] = _Stay(now, {(job.id, len(job.steps))})

        # Until the growth is measured, nothing would stop a flow that fans out.
        roots = filter(self._may_go_on if now >= self.growth.settled_at else _is_stopping, self._runs)
        self.flows = [job for root in roots for job in self._family(root) if job.flow]

    def _has_place(self, now: float) -> bool:
        holders = [root for root, stay in self._runs.items() if now < stay.since + MAX_STAY_SECONDS]
        return sum(map(self._may_go_on, holders)) < MAX_RUNS

    def _applicants(self, now: float) -> Iterator[Job]:
        """Yield the started top-level runs that may join the lane, for as long as it has a place."""
        jobs = self._jobs
        if not self._candidates and now >= self._searched_at + SEARCH_INTERVAL_SECONDS:
            self._searched_at = now
            self._candidates += jobs.table[Postponed]
            self._candidates += (flow.id for flow in (*jobs.flows.held, *jobs.flows.runnable))
            self._candidates += jobs.families.children

        for _ in range(MAX_CANDIDATES_PER_TICK):
            if not (self._candidates and self._has_place(now)):
                break
            job = jobs.all.get(self._candidates.popleft())
            if job is None or (root := self._root_of(job)) in self._runs:
                continue
            is_retry = jobs.postponed.latest(job) is not None and jobs.backlogs[job.queue].is_due(job)
            if _is_stopping(root) or (self.growth.allows_retries and (is_retry or self.growth.allows_new_work)):
                yield root

    def _go_on(self, root: Job, stay: _Stay, room: int, now: float) -> Generator[Job, None, bool]:
        """Give slots to the due runs of one family, and yield them. Return True if some of the family is at work."""
        family = list(self._family(root))
        at_work = sum(map(self._is_at_work, family))
        for job in family:
            step = job.id, len(job.steps)
            if at_work >= MAX_RUNS or step in stay.started:
                continue
            if self._jobs.backlogs[job.queue].start_out_of_order(job, room, now):
                stay.started.add(step)
                at_work += 1
                yield job
        return at_work > 0

    def _may_go_on(self, root: Job) -> bool:
        return self.growth.allows_retries or _is_stopping(root)

    def _is_at_work(self, job: Job) -> bool:
        if job.phase != RUNNING or not job.flow:
            return job.phase == RUNNING
        history = self._jobs.flows.histories[job.id]
        waits_for_redo = job.is_held or (history.revision is not None and job.id in self._jobs.families.children)
        return history.seen < len(history.events) and not waits_for_redo

    def _root_of(self, job: Job) -> Job:
        *_, root = self._jobs.families.lineage(job)
        return root

    def _family(self, job: Job) -> Iterator[Job]:
        yield job
        for child in self._jobs.families.children_of(job):
            yield from self._family(child)


def _is_stopping(root: Job) -> bool:
    return root.cancelling or root.phase == COMPENSATING
