"""Keeps a step with `isolation="pool"` at the scheduler until some worker has a free process for it.

A worker has few processes, so a step that waited there could be stuck behind a long one while other workers are idle.
A worker that gets too many steps, as by a hand-off within a plain chain, queues them.

The workers of one `dida up` form a group that shares the application's concurrency. Each rounds its pool size up, so
that any of them can take over, and the scheduler keeps the group within the total. A worker that stands in for
another during a restart gives that worker's id as its group, and the steps of either count against the pools of both.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Collection, Iterator

from dida.protocols.wire.records import Assignment
from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.fleet import Places

NO_FREE_PROCESS = "it was waiting for a free process of a pool"
"""The `redispatch_reason` of a run that waits at the scheduler for a pool process."""


class Pools:
    """Tracks, in memory only, which steps occupy a worker's pool process and which are waiting for one."""

    def __init__(self, catalog: Catalog) -> None:
        self.waiting: OrderedDict[ExecutionRecord, Assignment] = OrderedDict()
        """The runs that wait, in the order of their arrival, each with its step."""
        self.workers: dict[ExecutionRecord, str] = {}
        """The worker of each run that has a process."""
        self._catalog = catalog
        self._taken: Counter[str] = Counter()

    def note(self, run: ExecutionRecord, step: Assignment | None) -> None:
        """Update which worker's process a run occupies, given its current `step`. None frees the process."""
        if step is not None and self.waiting.get(run) is step:
            return
        self.waiting.pop(run, None)
        self._release(run)
        if step is not None and step.worker and self._catalog.declared.spec(step.operator, run.code).is_pooled:
            self.workers[run] = step.worker
            self._taken[step.worker] += 1

    def hold(self, run: ExecutionRecord, step: Assignment) -> None:
        """Make a run wait for a free process. A run that is already waiting keeps its position."""
        self._release(run)
        self.waiting[run] = run.queued = step
        run.redispatch_reason = NO_FREE_PROCESS

    def free(self, workers: Places, run: ExecutionRecord | None = None) -> dict[str, int]:
        """Return the number of free processes of each worker that has any.

        The process that `run` occupies counts as free.
        """
        return dict(self._with_free(workers, self.workers.get(run, "") if run is not None else ""))

    def is_needed_by(self, run: ExecutionRecord) -> bool:
        """Return True if a run's current step has a process, or waits for one."""
        return run in self.workers or run in self.waiting

    def taken_at(self, worker: str) -> int:
        """Return the number of steps that have one of a worker's processes."""
        return self._taken.get(worker, 0)

    def has_room(self, worker: str, workers: Places, run: ExecutionRecord) -> bool:
        """Return True if `worker` has a pool process available for `run`.

        Some workers form a group with a shared limit. That limit is divided among the group's members in `workers`.
        """
        share = self._catalog.pool_shares(workers).get(worker, 0)
        return self._free_at(worker, share, self.workers.get(run, "")) > 0

    def _with_free(self, workers: Places, own: str) -> Iterator[tuple[str, int]]:
        taken = self._taken.get
        for id, share in self._catalog.pool_shares(workers).items():
            if (share > taken(id, 0) or id == own) and (free := self._free_at(id, share, own)) > 0:
                yield id, free

    def _free_at(self, worker: str, share: int, own: str) -> int:
        """Return how many more steps a worker's pool can take, given its `share` of processes.

        `own` is the worker on which the asking run already occupies a process, if any. That process counts as free.
        """
        catalog = self._catalog
        free = share - self._taken.get(worker, 0) + (worker == own)
        if not catalog.offers.pool_groups:
            return free
        group = catalog.offers.pool_groups.get(worker, "")
        if limit := catalog.group_limit(worker):  # this includes a draining worker, whose steps still run
            free = min(free, limit - self._taken_at(catalog.offers.group_members[group], own))
        stand_ins = catalog.offers.group_members.get(worker, ())  # their group is named after this worker
        for other in (*stand_ins, group) if group in catalog.offers.processes else stand_ins:
            pair = catalog.offers.processes.keys() & {worker, other}
            free = min(free, min((catalog.offers.processes[id] for id in pair), default=0) - self._taken_at(pair, own))
        return free

    def _taken_at(self, workers: Collection[str], own: str) -> int:
        return sum(self._taken.get(id, 0) for id in workers) - (own in workers)

    def next_to_start(self, workers: Places) -> ExecutionRecord | None:
        """Return the run that has waited longest among those for which a process is free."""
        if not (self.waiting and self.has_free(workers)):
            return None
        blocked = set()
        for run, step in self.waiting.items():
            needs = run.code, run.label, run.build, step.operator
            if needs not in blocked:
                able = self._catalog.of(run.code).able(step.operator, self._catalog.with_label(run.label, workers))
                able = self._catalog.preferring(run.build, able)
                if len(able) == len(workers) or self.has_free(able):
                    return run
                blocked.add(needs)
        return None

    def has_free(self, workers: Places) -> bool:
        """Return True if one of the workers has a free process."""
        return any(self._with_free(workers, ""))

    def _release(self, run: ExecutionRecord) -> None:
        worker = self.workers.pop(run, "")
        if worker:
            self._taken[worker] -= 1
            if not self._taken[worker]:
                del self._taken[worker]
