"""Counts each queue's runs by whether they are scheduled for later, due but waiting, or executing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Any

from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.replay.turns import Turns
from dida.scheduler.ledger.store.rows import Job


def is_waiting(execution: ExecutionRecord | None) -> bool:
    """Return True if a launched step lacks a worker, a process or a thread."""
    if execution is None:
        return False
    return execution.unassigned or bool(execution.redispatch_reason) or execution.queued is not None


class QueueLoad:
    """A snapshot of the queues' load. It mostly examines started runs, so a long backlog of due runs costs little."""

    def __init__(self, jobs: Jobs, turns: Turns) -> None:
        self._jobs = jobs
        self._flows: defaultdict[str, set[Job]] = defaultdict(set)
        """The flows that need a worker to run their code, by queue name."""
        for job in (*turns.stalled, *jobs.flows.runnable):
            self._flows[job.queue].add(job)

    def busy(self) -> list[Backlog]:
        """Return the queues that have open runs."""
        return [each for each in self._jobs.backlogs.values() if each.has_runs]

    def due(self, backlog: Backlog, excluded: Collection[Job] = ()) -> int:
        """Return the number of runs that are due and are not executing."""
        queued = len(backlog.queued) - sum(job in backlog.queued for job in excluded)
        return queued + len(self._held_up(backlog).difference(excluded))

    def figures(self, backlog: Backlog) -> dict[str, Any]:
        """Return a queue's run counts and longest waits, for the listing of queues."""
        now = self._jobs.environment.wall()
        held_up = self._held_up(backlog)
        queued = list(backlog.returning)
        if backlog.queued:
            queued.append(next(iter(backlog.queued)))

        def longest_wait(runs: list[Job]) -> float:
            return round(max([0.0, *(now - self._due_since(job, backlog) for job in runs)]), 3)

        return {
            "queued": backlog.queued_count + len(backlog.returning) + len(backlog.in_line),
            "running": len(backlog.running),
            "oldest_wait": longest_wait(queued),
            "scheduled": len(backlog.delayed) + len(backlog.postponed),
            "delayed": len(backlog.delayed),
            "due": self.due(backlog),
            "executing": len(backlog.running - held_up),
            "late": longest_wait(queued + [job for job in held_up if not job.flow]),  # a flow's wake-up has no time
        }

    def _held_up(self, backlog: Backlog) -> set[Job]:
        """Return the started runs that wait for a slot, a worker, a process, a thread or a contended record."""
        launched = (job for job in backlog.running if is_waiting(self._jobs.tasks.execution_of(job)))
        name = backlog.settings.id
        stranded = self._jobs.labels.stranded_in(name)
        return {*launched, *backlog.returning, *backlog.resuming, *backlog.in_line, *self._flows[name], *stranded}

    def _due_since(self, job: Job, backlog: Backlog) -> float:
        times = [job.start, job.not_before, backlog.retried_at.get(job, 0.0)]
        if wait := self._jobs.postponed.latest(job):
            times.append(wait.until)
        if job.steps:
            times.append(job.steps[-1].start + job.steps[-1].ms / 1000)
        return max(times)
