"""Finds a durable run by an alias: a Celery task id, a Django result id, or the id of a submission merged into it."""

from __future__ import annotations

from itertools import islice

from dida.protocols.wire.run_ids import is_run_id, key_of_handle, outbox_run_id
from dida.scheduler.ledger.ended.packed_runs import MAX_LOOKUP_CANDIDATES
from dida.scheduler.ledger.life.jobs import Jobs


def run_id_for(jobs: Jobs, name: str) -> str:
    """Return the id of the run that has the alias `name`, or else `name` itself.

    If several runs share a task id, the newest is chosen. The run may not exist yet, or may have been deleted.
    """
    key = key_of_handle(name)
    own = outbox_run_id(key) if key else name
    if is_run_id(own):
        return jobs.retention.joined_by_row(own) or own
    joined = jobs.retention.joined_by_task(name)
    packed = islice(jobs.packed.with_task_id(name), MAX_LOOKUP_CANDIDATES)
    candidates = [*jobs.index.with_task_id(name), jobs.get(joined), *packed]
    newest = max(filter(None, candidates), key=lambda job: job.number, default=None)
    return newest.id if newest else joined or name
