"""Tells which durable runs are sensitive, and stores that with them.

A run may arrive before any worker has listed its operator. So its mark is renewed when it is queued, when a step
begins and when it ends, and whatever shows a run asks again. A mark is never taken away.
"""

from __future__ import annotations

from collections.abc import Mapping

from dida.protocols.wire.sensitive import as_sensitive
from dida.scheduler.ledger.rows import Job
from dida.scheduler.runs.catalog import Catalog


class Sensitivity:
    """The calls and compensations of a sensitive flow are sensitive too."""

    def __init__(self, jobs: Mapping[str, Job], catalog: Catalog) -> None:
        self._jobs = jobs
        self._catalog = catalog

    def covers(self, job: Job) -> bool:
        """Return True if a run is sensitive, whether or not it has the mark yet."""
        if self._catalog.is_sensitive(job.operators, job.call):
            return True
        return job.parent in self._jobs and self.covers(self._jobs[job.parent])

    def covers_call(self, flow: Job, name: str, run: str) -> bool:
        """Do the same for an entry of a flow's history, whose run may be gone. `name` may be a chain."""
        child = self._jobs.get(run)
        return self._catalog.is_sensitive(name.split()) or self.covers(child or flow)

    def mark(self, job: Job) -> bool:
        """Give a sensitive run its mark. Return True if that changes it."""
        if (job.call is not None and job.call.sensitive) or not self.covers(job):
            return False
        job.call = as_sensitive(job.call)
        return True
