"""Names the oldest running task of a queue that stands still. That is only a note, since long tasks are legitimate."""

from __future__ import annotations

from collections.abc import Iterable

from dida.scheduler.ledger.jobs import Jobs
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.queue_load import QueueLoad, is_waiting
from dida.scheduler.ledger.queues import Backlog
from dida.scheduler.ledger.rows import Job

MAX_NOTES = 5


def stall_notes(ledger: Ledger) -> list[str]:
    """Return one line for each such queue."""
    jobs = ledger.jobs
    load = QueueLoad(jobs, ledger.turns)
    now = ledger.environment.wall()
    limit = ledger.environment.stalled_after
    notes = []
    for backlog in load.busy():
        if backlog.settings.paused or now < backlog.last_end + limit:
            continue
        if load.figures(backlog)["late"] < limit:
            continue
        oldest = _oldest_running(jobs, [backlog])
        if oldest is None and _lacks_shared_place(jobs, backlog):
            oldest = _oldest_running(jobs, jobs.active)
        if oldest is not None and now >= oldest.began + limit:
            minutes = int((now - oldest.began) / 60)
            notes.append(
                f"runs in queue {backlog.settings.id} are waiting behind {oldest.operator}, which began {minutes:,}"
                f" minutes ago: see dida show {oldest.id} --stack"
            )
    return notes[:MAX_NOTES]


def _oldest_running(jobs: Jobs, backlogs: Iterable[Backlog]) -> Job | None:
    running = (job for backlog in backlogs for job in backlog.running - backlog.in_line)
    executing = (job for job in running if not job.flow and not is_waiting(jobs.tasks.execution_of(job)))
    return min(executing, key=lambda job: (job.began, job.number), default=None)


def _lacks_shared_place(jobs: Jobs, backlog: Backlog) -> bool:
    """Return True if a queue waits for threads or processes, which other queues may be using."""
    executions = filter(None, map(jobs.tasks.execution_of, backlog.running))
    needs = filter(None, map(jobs.labels.need_of, backlog.set_aside()))
    return any(each.queued is not None for each in executions) or not all(map(jobs.labels.has_place, needs))
