"""Measures the work that needs a worker now, to tell an idle cluster from a stuck one, and to guide autoscaling."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from dida.scheduler.executions.executions import Executions
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.queue_load import QueueLoad
from dida.scheduler.ledger.store.rows import Queue


def due_runs(ledger: Ledger) -> dict[str, int]:
    """Count, by queue, the runs that are due and are not executing. Idle queues are left out."""
    load = QueueLoad(ledger.jobs, ledger.turns)
    return {backlog.settings.id: load.due(backlog) for backlog in load.busy()}


def waiting_without_slot(ledger: Ledger) -> Counter[str]:
    """Count, by queue, the runs that have already started and now need a worker to continue.

    Runs that are queued or hold a slot are not counted.
    """
    waiting = {*ledger.turns.stalled, *ledger.jobs.flows.runnable}
    for backlog in ledger.jobs.active:
        waiting.update(backlog.resuming)
        waiting -= backlog.running
    return Counter(job.queue for job in waiting)


def has_waiting_work(
    executions: Executions, ledger: Ledger | None, workers: Collection[str], with_limited_queues: bool = True
) -> bool:
    """Return True if some work is due that none of `workers` has been given.

    Delayed runs, sleeping flows and runs that a paused queue holds back do not count. Without `with_limited_queues`,
    neither do the runs waiting in a queue with a concurrency or rate limit.
    """
    if any(
        run.unassigned or (run.current is not None and run.current.worker not in workers) for run in executions.open
    ):
        return True
    if ledger is None:
        return False
    if ledger.turns.stalled or ledger.jobs.flows.runnable:
        return True
    due = (backlog.settings for backlog in ledger.jobs.backlogs.values() if backlog.has_due_runs)
    return any(with_limited_queues or not _has_limit(queue) for queue in due)


def _has_limit(queue: Queue) -> bool:
    return bool(queue.concurrency or queue.rate or queue.per_key or queue.per_key_rate)
