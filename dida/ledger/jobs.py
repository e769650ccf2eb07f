"""The life of a durable run: queued, then one step after the other, each recorded before the next one is launched."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import islice

from sortedcontainers import SortedSet

from dida.chains.records import Step
from dida.errors import BadRequest, Unavailable
from dida.ledger.effects import Changed, Interrupt, Launch, Release, Surroundings
from dida.ledger.labels import LabelledSteps
from dida.ledger.queues import NEVER, Backlog
from dida.ledger.retention import Retention
from dida.ledger.rows import CANCELLED, DEFAULT_QUEUE, DONE, ENDED, FAILED, PARKED, QUEUED, RUNNING, Failure, Job, Queue
from dida.ledger.table import Table

MAX_RUNNING = 5000
"""The most runs that hold a slot, over all queues."""
NO_QUEUE = "there is no queue {0}: create it with dida queue set {0}"
AT_ONCE = 1000
"""The most timers that fire in one batch."""


class Jobs:
    """The durable runs of a ledger, and their queues."""

    def __init__(self, table: Table, around: Surroundings) -> None:
        self.table = table
        self.around = around
        self.all = table[Job]
        """In the order of arrival."""
        self.code = ""
        """The current deployment."""
        self.crowded = False
        """True while the storage is nearly full."""
        self.halted = False
        """True while it is so full that no run or turn may start."""
        self.open = 0
        self.number = 0
        self.scheduled: Counter[str] = Counter()
        """The open runs of each schedule."""
        self.on_scheduled_end: Callable[[Job], None] = lambda job: None
        """Called with a schedule's run when it ends."""
        self.parked: set[Job] = set()
        self.unsaved: Counter[Job] = Counter()
        """Jobs whose end is not committed yet."""
        self.labels = LabelledSteps(around, lambda: self.code)
        self._labels_seen = ("", 0)
        """The deployment and the version of the catalog by which runs were set aside for labels."""
        self.retention = Retention(table, around.keep)
        queues = {DEFAULT_QUEUE: Queue(DEFAULT_QUEUE), **table[Queue]}
        self.backlogs = {name: Backlog(queue, around.now()) for name, queue in queues.items()}
        self._timers = SortedSet()
        """Of (time, run), and of (time, run, command) for flows."""
        self._load()

    def _load(self) -> None:
        jobs = sorted(self.all.values(), key=lambda job: job.number)
        self.all.clear()
        for job in jobs:
            self.all[job.id], self.number = job, job.number
            if job.client_id:
                self.retention.runs[job.client_id] = job.id
            if job.phase not in ENDED:
                self._opened(job)
            if job.phase == PARKED:
                self.parked.add(job)
        for job in sorted((job for job in jobs if job.phase in ENDED), key=lambda job: job.ended):
            self._retain(job)

    def backlog(self, name: str) -> Backlog:
        """Return a queue. Raises BadRequest."""
        if name not in self.backlogs:
            raise BadRequest(NO_QUEUE.format(name))
        return self.backlogs[name]

    def check_room(self) -> None:
        """Raise Unavailable if no new run is accepted."""
        if self.open >= self.around.max_backlog:
            raise Unavailable(f"the backlog is full ({self.open} runs): try again later, or raise --max-backlog")
        if self.crowded:
            raise Unavailable("the storage is nearly full, so it takes no new durable runs: raise --max-memory")

    def add(self, job: Job) -> None:
        """Queue a new run. Raises BadRequest."""
        self.backlog(job.queue)
        job.number = self.number = self.number + 1
        job.start = job.start or round(self.around.wall(), 3)
        if job.client_id:
            self.retention.runs[job.client_id] = job.id
        self._enter(job, QUEUED)
        self._opened(job)

    def _opened(self, job: Job) -> None:
        self.open += 1
        self.scheduled[job.schedule] += 1
        backlog = self.backlogs[job.queue]
        if job.phase != QUEUED:
            backlog.hold(job)
            self.launch(job, inherited=True)
        elif job.began:
            backlog.hold(job)
            backlog.release(job)
            backlog.returning[job] = None
        elif job.not_before and job.not_before > self.around.wall():
            backlog.queued[job] = 0
            self._timers.add((job.not_before, job.id))
        else:
            backlog.offer(job)

    def _enter(self, job: Job, phase: str) -> None:
        job.phase = phase
        (self.parked.add if phase == PARKED else self.parked.discard)(job)
        self.table.put(job)
        self.table.effects.append(Changed(job, phase))

    def tick(self) -> float:
        """Start what may start. Return the seconds until more may, without another input."""
        now, wall, room = self.around.now(), self.around.wall(), 0 if self.halted else self.around.room()
        for _ in range(AT_ONCE):
            if not self._timers or self._timers[0][0] > wall:
                break
            self._fire(*self._timers.pop(0))
        seen, self._labels_seen = self._labels_seen, (self.code, self.around.catalog.label_changes)
        for backlog in self.backlogs.values():
            if backlog.awaits_labels and seen != self._labels_seen:
                backlog.reorder()
            self._continue_started(backlog)
        free = MAX_RUNNING - sum(len(backlog.running) for backlog in self.backlogs.values())
        for backlog in sorted(self.backlogs.values(), key=lambda backlog: len(backlog.running)):
            for job in islice(backlog.take(room, now, self.labels), max(0, free)):
                free -= 1
                job.began, job.code = job.began or wall, self.code if job.code is None else job.code
                self._enter(job, RUNNING)
                self.launch(job)
        for job in self.retention.expire(wall, self.crowded):
            self._dropped(job)
        waits = [backlog.wait(room, now) for backlog in self.backlogs.values() if free > 0]
        return min([self._timers[0][0] - wall if self._timers else NEVER, *waits])

    def _continue_started(self, backlog: Backlog) -> None:
        while backlog.resuming and backlog.regain(job := next(iter(backlog.resuming))):
            del backlog.resuming[job]
        while backlog.returning:
            if self.labels.lacking(job := next(iter(backlog.returning))):
                backlog.offer(job)
            elif backlog.regain(job):
                self._enter(job, RUNNING)
                self.launch(job)
            else:
                break
            backlog.returning.pop(job, None)

    def _fire(self, time: float, id: str) -> None:
        self.backlogs[self.all[id].queue].offer(self.all[id])

    def launch(self, job: Job, inherited: bool = False) -> None:
        """Have the job's current step executed."""
        self.labels.on_launch(job)
        self.table.effects.append(Launch(job, job.child, inherited))
        if job.cancelling:
            self._interrupt(job)

    def on_saved(self, change: Changed) -> None:
        """Note that a change of phase is committed."""
        if change.phase in ENDED:
            self.unsaved[change.job] -= 1
            if not self.unsaved[change.job]:
                del self.unsaved[change.job]

    def _retain(self, job: Job) -> None:
        self.retention.add(job)

    def _interrupt(self, job: Job) -> None:
        self.table.effects.append(Interrupt(job.child))

    def _dropped(self, job: Job) -> None:
        if job.updates:
            self.table.effects.append(Release(job.child))

    def on_step(self, job: Job, step: Step, stop: bool, journalled: bool) -> None:
        """Record the job's current step as finished, and go on."""
        if journalled:
            self.table.effects.append(Release(job.child))
        job.steps, job.epoch, job.updates = (*job.steps, step), 0, 0
        job.defaults, job.attempts = "", (0, 0)
        self.labels.on_end(job)
        if stop or len(job.steps) == len(job.operators):
            self._end(job, DONE)
        elif job.cancelling:
            self._end(job, CANCELLED)
        elif not self.labels.lacking(job) and self.backlogs[job.queue].regain(job):
            self.table.put(job)
            self.launch(job)
        else:
            job.phase = QUEUED  # not announced with `_enter`, which would count it as another run
            self.table.put(job)
            self.backlogs[job.queue].release(job)
            self.backlogs[job.queue].returning[job] = None

    def on_failure(self, job: Job, failure: Failure, epoch: int, updates: int) -> None:
        """Record that the job's current step has failed. It is fenced to `epoch`, and has made so many updates."""
        job.epoch, job.updates = epoch, max(job.updates, updates)
        if not job.updates:  # nothing for a retry to resume
            self._abandon_journal(job)
        job.failure = failure
        self._end(job, CANCELLED if job.cancelling else FAILED)

    def _abandon_journal(self, job: Job) -> None:
        self.table.effects.append(Release(job.child))
        job.generation, job.epoch, job.updates = job.generation + 1, 0, 0

    def _end(self, job: Job, phase: str) -> None:
        if phase == CANCELLED:
            job.failure = Failure(f"cancelled, at {job.operator} at position {len(job.steps)}")
        job.ended, job.cancelling = self.around.wall(), False
        self.labels.on_end(job)
        self.open -= 1
        self.scheduled[job.schedule] -= 1
        self.unsaved[job] += 1
        self._timers.discard((job.not_before, job.id))
        self.backlogs[job.queue].remove(job)
        self._enter(job, phase)
        self._retain(job)
        if job.schedule:
            self.on_scheduled_end(job)

    def cancel(self, job: Job) -> bool:
        """Cancel a run; a running one ends when its step is fenced. Return False if it has ended."""
        if job.phase in ENDED:
            return False
        self._cancel(job)
        return True

    def _cancel(self, job: Job) -> None:
        if job.phase == QUEUED:
            self._end(job, CANCELLED)
        else:
            job.cancelling = True
            self.table.put(job)
            self._interrupt(job)

    def check_retry(self, job: Job, fresh: bool, continue_: bool = False) -> None:
        """Raise BadRequest or Unavailable if a run cannot be retried with these flags."""
        if job.phase not in (FAILED, CANCELLED):
            raise BadRequest(f"run {job.id} is {job.phase}: only a failed or cancelled run can be retried")
        self.backlog(job.queue)
        self.check_room()

    def retry(self, job: Job, fresh: bool) -> None:
        """Queue a run that has passed `check_retry` again, at its failed step and for the current code."""
        self._requeue(job, fresh)

    def _revive(self, job: Job) -> None:
        self.retention.remove(job)
        job.queue = job.queue if job.queue in self.backlogs else DEFAULT_QUEUE

    def _requeue(self, job: Job, fresh: bool) -> None:
        if fresh and job.updates:
            self._abandon_journal(job)
        self._revive(job)
        job.failure, job.code, job.began, job.ended = None, None, 0.0, 0.0
        job.defaults, job.attempts = "" if fresh else job.defaults, (0, 0)
        self._enter(job, QUEUED)
        self._opened(job)
