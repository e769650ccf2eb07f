"""Reports a run that stays first in its queue, while another run of that queue starts again and again.

The queue's rules allow that in some cases, such as for a higher priority, so it is only a note in the status. The
queues are sampled, and starting a run costs nothing here.
"""

from __future__ import annotations

from itertools import islice
from math import inf

from attrs import define

from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.store.rows import Job

MIN_WAIT_SECONDS = 120.0
"""How long a run must have been first in its queue before it is reported."""
MIN_STARTS = 10
"""How often one other run must have started meanwhile."""
SAMPLE_INTERVAL_SECONDS = 5.0
MAX_SKIPPED_RUNS = 100
"""The most due runs with a held key that are skipped in search of a queue's first run."""
MAX_NOTES = 5


@define
class _Wait:
    """The wait of the run that has been due for the longest in its queue."""

    job: Job
    ticket: int
    since: float
    starts_before: dict[Job, int] | None = None
    """How often the queue's repeated runs had started by the second sample. Most waits are over by then."""


class Overtaking:
    """Samples the queues of one ledger."""

    def __init__(self, jobs: Jobs) -> None:
        self.notes: list[str] = []
        self._jobs = jobs
        self._waits: dict[Backlog, _Wait] = {}
        self._sampled_at = -inf

    def tick(self, now: float) -> None:
        """Bring `notes` up to date, if a sample is due."""
        if now < self._sampled_at + SAMPLE_INTERVAL_SECONDS:
            return
        self._sampled_at = now
        self._waits = {backlog: wait for backlog in self._jobs.active if (wait := self._sample(backlog, now))}
        notes = (self._note(backlog, wait, now) for backlog, wait in self._waits.items())
        self.notes = list(islice(filter(None, notes), MAX_NOTES))

    def _sample(self, backlog: Backlog, now: float) -> _Wait | None:
        due = islice(backlog.due_runs(), MAX_SKIPPED_RUNS)
        first = next((job for job in due if not backlog.key_holders(job)), None)
        if first is None:
            return None

        wait = self._waits.get(backlog)
        if wait is None or wait.ticket != backlog.queued[first]:
            return _Wait(first, backlog.queued[first], now)
        if wait.starts_before is None:
            wait.starts_before = {job: starts for job in backlog.started if (starts := self._starts_of(job))}
        return wait

    def _starts_of(self, job: Job) -> int:
        """Return about how often a run's current step has started, or 0 if it has never been repeated."""
        return job.attempts[0] + self._jobs.waiters.waits.get(job, 0)

    def _note(self, backlog: Backlog, wait: _Wait, now: float) -> str:
        if wait.starts_before is None or now < wait.since + MIN_WAIT_SECONDS:
            return ""
        starts = {job: self._starts_of(job) - wait.starts_before.get(job, 1) for job in backlog.started}
        other = max(starts, key=lambda job: (starts[job], -job.number), default=None)
        if other is None or starts[other] < MIN_STARTS:
            return ""
        return (
            f"run {wait.job.id} ({wait.job.operator}) has been first in queue {backlog.settings.id} for"
            f" {int((now - wait.since) / 60):,} minutes, while run {other.id} ({other.operator}) has started"
            f" {starts[other]:,} times: let that one wait longer between its attempts, or give it another queue"
        )
