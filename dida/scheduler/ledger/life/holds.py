"""Holds the open calls that come after a redone call, until the replay has shown that their inputs are still right.

A held call that has not begun stays in its queue like a delayed run. A held child workflow gets no turns, so it starts
no calls, but its timers go on, and it receives signals.
"""

from __future__ import annotations

from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.store.rows import QUEUED, Job


def hold(jobs: Jobs, job: Job) -> None:
    """Hold an open call and its open descendants. None of them may be executing a step."""
    if job.is_superseded:
        return
    job.is_held = True
    jobs.table.put(job)
    if job.phase == QUEUED:
        jobs.timers.discard((job.not_before, job.id))
        jobs.backlogs[job.queue].release(job)
        jobs.backlogs[job.queue].delay(job)
    for child in jobs.families.children_of(job):
        hold(jobs, child)


def release(jobs: Jobs, job: Job | None) -> None:
    """Let a held call go on, with its descendants. Those that its own replay has yet to confirm stay held."""
    if job is None or not job.is_held:
        return
    job.is_held = False
    jobs.table.put(job)
    if job.phase != QUEUED:
        jobs.flows.review(job)
    elif job.not_before > jobs.environment.wall():
        jobs.timers.add((job.not_before, job.id))
    else:
        jobs.backlogs[job.queue].offer(job)

    history = jobs.flows.histories.get(job.id)
    revision = history.revision if history else None
    for child in jobs.families.children_of(job):
        if revision is None or child.command < revision.first:
            release(jobs, child)
