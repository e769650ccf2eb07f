"""Keeps a step with `isolation="pool"` at the scheduler until some worker has a free process for it.

A worker has few processes, so a step that waited there could be stuck behind a long one while other workers are idle.
The counts only guide the choice. A worker that gets too many steps, as by a hand-off within a plain chain, queues them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict

from dida.chains.catalog import Catalog, Places
from dida.chains.records import Assignment
from dida.chains.run_record import RunRecord

NO_FREE_PROCESS = "it was waiting for a free process of a pool"
"""The `redispatch_reason` of a run that waits here."""


class Pools:
    """The steps that have a process, and those that wait for one. Nothing here is stored."""

    def __init__(self, catalog: Catalog) -> None:
        self.waiting: OrderedDict[RunRecord, Assignment] = OrderedDict()
        """The runs that wait, in the order of their arrival, each with its step."""
        self.workers: dict[RunRecord, str] = {}
        """The worker of each run that has a process."""
        self._catalog = catalog
        self._taken: Counter[str] = Counter()

    def note(self, run: RunRecord, step: Assignment | None) -> None:
        """Note a run's current step, or with None that the run has ended."""
        if step is not None and self.waiting.get(run) is step:
            return
        self.waiting.pop(run, None)
        self._release(run)
        if step is not None and step.worker and self._catalog.of(run.code).is_pooled(step.operator):
            self.workers[run] = step.worker
            self._taken[step.worker] += 1

    def hold(self, run: RunRecord, step: Assignment) -> None:
        """Let a run wait. One that is waiting already keeps its place."""
        self._release(run)
        self.waiting[run] = run.queued = step
        run.redispatch_reason = NO_FREE_PROCESS

    def free(self, worker: str, run: RunRecord | None = None) -> int:
        """Return the number of a worker's processes that are free, or are counted for that run."""
        own = run is not None and self.workers.get(run) == worker
        return self._catalog.processes.get(worker, 0) - self._taken[worker] + own

    def next_to_start(self, workers: Places) -> RunRecord | None:
        """Return the run that has waited longest among those for which a process is free."""
        idle = {id: place for id, place in workers.items() if self.free(id) > 0}
        if not idle:
            return None
        blocked = set()
        for run, step in self.waiting.items():
            if (run.code, run.label, step.operator) not in blocked:
                if self._catalog.of(run.code).able(step.operator, self._catalog.with_label(run.label, idle)):
                    return run
                blocked.add((run.code, run.label, step.operator))
        return None

    def _release(self, run: RunRecord) -> None:
        worker = self.workers.pop(run, "")
        if worker:
            self._taken[worker] -= 1
            if not self._taken[worker]:
                del self._taken[worker]
