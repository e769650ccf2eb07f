"""Counts the open durable runs on each version of the code, so that listing the versions reads no runs."""

from __future__ import annotations

from collections import Counter

from dida.scheduler.ledger.store.rows import ENDED, Job


class OpenVersions:
    """The numbers of open outermost runs, and of the workflows among them, by version.

    The empty version stands for the workers' own code, on which only workflows are counted.
    """

    def __init__(self) -> None:
        self.runs: Counter[str] = Counter()
        self.flows: Counter[str] = Counter()
        self._counted: dict[Job, tuple[str, bool]] = {}

    def update(self, job: Job) -> None:
        """Count a run anew. Call this after a change of its `code`, its `flow`, or whether it has ended."""
        if job.parent or not (job.code or job.flow or self._counted):
            return
        if old := self._counted.pop(job, None):
            self._add(*old, -1)
        if job.code is not None and (job.code or job.flow) and job.phase not in ENDED:
            self._counted[job] = job.code, job.flow
            self._add(job.code, job.flow, 1)

    def _add(self, version: str, is_flow: bool, change: int) -> None:
        for counts in (self.runs, self.flows) if is_flow else (self.runs,):
            counts[version] += change
            if not counts[version]:
                del counts[version]
