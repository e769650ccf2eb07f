"""Finds the steps whose wait for other runs cannot end, and describes them for the status.

It builds a wait-for graph. A node can move if it depends on nothing, or if one of the nodes that it depends on can.
So a step that is executing frees all that wait for it, or for a slot, a key, a thread or a process that it holds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import chain
from math import inf
from typing import Literal, NamedTuple

from dida.protocols.wire.run_ids import is_run_id
from dida.scheduler.core.loans import MAX_DEPTH, Loans
from dida.scheduler.core.waits import OpenRun, Waits
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.queue_load import is_waiting
from dida.scheduler.ledger.store.rows import Job

SEARCH_INTERVAL_SECONDS = 1.0
REPORT_AFTER = 3.0
"""The seconds for which a deadlock must last before it is reported, since the workers' reports lag."""
REPORT_BOUNDED_AFTER = 20.0
"""The seconds before a deadlock is reported, if the blocked step may stop waiting by itself."""
MAX_NAMED = 3


class _Shared(NamedTuple):
    """A node of the wait-for graph that stands for a resource shared by several runs.

    The meaning of `name` depends on `kind`. It is a queue for "slots", and a worker's id for "threads". It is a worker
    label for "labelled threads" and "processes", and empty for "due runs".
    """

    kind: Literal["slots", "threads", "labelled threads", "processes", "due runs"]
    name: str = ""


_Node = OpenRun | _Shared


class Deadlocks:
    """Searches periodically for deadlocked steps. It costs nothing while no step is waiting for a run."""

    def __init__(self, waits: Waits, loans: Loans) -> None:
        self._waits = waits
        self._loans = loans
        self._executions = waits.executions
        self._searched_at = -inf
        self._confirmed_at = -inf
        """The time of the last search that counts towards a deadlock's duration.

        Lending a waiting step's slot to another run may resolve a deadlock, but cannot happen during a ledger commit.
        So a search counts only if there has been a chance to lend since the previous search.
        """
        self._ledger_ticks = 0
        self._stuck_since: dict[ExecutionRecord, float] = {}

    def tick(self, now: float) -> None:
        """Search for deadlocks, unless the last search is less than `SEARCH_INTERVAL_SECONDS` old."""
        if now < self._searched_at + SEARCH_INTERVAL_SECONDS:
            return
        self._searched_at = now
        self._stuck_since = {run: self._stuck_since.get(run, now) for run in self._stuck_waiters()}
        self._loans.active.clear()
        jobs = self._waits.jobs
        if jobs is None or jobs.ticks != self._ledger_ticks:
            self._confirmed_at = now
        self._ledger_ticks = jobs.ticks if jobs is not None else 0

    def has(self, waiter: ExecutionRecord) -> bool:
        """Return True if the last search has found a step stuck."""
        return waiter in self._stuck_since

    def problems(self) -> list[str]:
        """Return the line for the status, if there is a deadlock."""
        stuck = []
        for run, since in self._stuck_since.items():
            if run.wait and self._confirmed_at >= since + (
                REPORT_BOUNDED_AFTER if run.wait.is_bounded else REPORT_AFTER
            ):
                stuck.append((run, run.wait.runs))
        if not stuck:
            return []

        waits = [f"run {run.public_id} is waiting for {awaited[0]}" for run, awaited in stuck[:MAX_NAMED]]
        if len(stuck) > MAX_NAMED:
            waits.append(f"and {len(stuck) - MAX_NAMED} more")
        cause = "waiting tasks hold what those runs need"
        if any(self._loans.depth_of(run) >= MAX_DEPTH for run, _ in stuck):
            cause = f"their waits are nested more than {MAX_DEPTH} deep"
        advice = "cancel one, and wait in a workflow with flow.call instead"
        return [f"tasks are deadlocked ({', '.join(waits)}), because {cause}: {advice}"]

    def _stuck_waiters(self) -> list[ExecutionRecord]:
        dependents: defaultdict[_Node, list[_Node]] = defaultdict(list)
        moving: list[_Node] = []
        unvisited: list[_Node] = [*self._waits.waiters]
        stuck = set(unvisited)
        while unvisited:
            node = unvisited.pop()
            needed = self._needed_by(node)
            if not needed:
                moving.append(node)
            for other in needed:
                dependents[other].append(node)
                if other not in stuck:
                    stuck.add(other)
                    unvisited.append(other)

        while moving:
            node = moving.pop()
            stuck.discard(node)
            moving += dependents.pop(node, ())
        return [run for run in self._waits.waiters if run in stuck]

    def _needed_by(self, node: _Node) -> Collection[_Node]:
        if isinstance(node, _Shared):
            return self._holders(node)
        return self._needed_by_job(node) if isinstance(node, Job) else self._needed_by_step(node)

    def _needed_by_step(self, run: ExecutionRecord) -> Collection[_Node]:
        if run.queued is not None:
            if self._executions.pools.is_needed_by(run):
                return [_Shared("processes", run.label)]
            return [_Shared("threads", run.active_worker)]
        if run.wait is None or not run.wait.runs or run.wait.is_assumed or run in self._loans.active:
            return ()
        awaited = self._waits.awaited_by(run)
        if run.wait.is_bounded:  # a step may watch its caller while it works
            return [other for other in awaited if not self._is_blocked_on(other, run)]
        # The end of a Celery chain has no run until the tasks before it have ended.
        may_be_unsent = not any(map(is_run_id, run.wait.runs))
        return awaited or ([_Shared("due runs")] if may_be_unsent else [])

    def _is_blocked_on(self, run: OpenRun, step: ExecutionRecord) -> bool:
        """Return True if `run` is waiting for `step`, directly or through other runs.

        Only the calls of workflows, and waits without a timeout, are followed.
        """
        own = {step.public_id}
        if (jobs := self._waits.jobs) is not None:
            own.update(job.id for job in jobs.families.lineage(jobs.all.get(step.public_id)))

        seen, unvisited = {run}, [run]
        while unvisited:
            each = unvisited.pop()
            if each.id in own:
                return True
            execution = self._waits.execution_of(each)
            if execution is not None and execution.wait is not None and not execution.wait.is_bounded:
                found = set(self._waits.needed_by(execution)) - seen
                seen |= found
                unvisited += found
        return False

    def _needed_by_job(self, job: Job) -> Collection[_Node]:
        jobs = self._waits.jobs
        assert jobs is not None
        backlog = jobs.backlogs[job.queue]
        if job in backlog.returning or job in backlog.resuming:
            return [_Shared("slots", job.queue)]
        if execution := self._waits.execution_of(job):
            return [execution]
        if not backlog.is_due(job) or backlog.is_paused_for(job):
            return jobs.families.children.get(job.id, ())

        if holders := backlog.key_holders(job):
            return holders
        need = jobs.labels.first_need(job)
        if need is not None and need.operator:
            return ()  # a missing worker has its own report
        if need is not None and not jobs.labels.has_place(need):
            return [_Shared("processes" if need.pool else "labelled threads", need.label)]
        if backlog.is_too_early(job, jobs.environment.now()):
            return ()
        return [_Shared("slots", job.queue)] if backlog.is_full else ()

    def _holders(self, shared: _Shared) -> Collection[_Node]:
        jobs, pools = self._waits.jobs, self._executions.pools
        if shared.kind == "threads":
            return [run for run in self._executing() if run.active_worker == shared.name and run not in pools.workers]
        if shared.kind == "processes":
            workers = self._executions.catalog.with_label(shared.name, dict.fromkeys(pools.workers.values(), ("", 0)))
            return [run for run, worker in pools.workers.items() if worker in workers]
        if jobs is None:
            return ()
        if shared.kind == "slots":
            return jobs.backlogs[shared.name].running
        if shared.kind == "labelled threads":
            return [job for each in jobs.active for job in each.running if jobs.labels.label_of(job) == shared.name]
        due: list[_Node] = [*(job for backlog in jobs.active for job in backlog.first_due()), *pools.waiting]
        return [*due, *self._executing()] if due else ()

    def _executing(self) -> Iterator[ExecutionRecord]:
        return (run for run in chain(self._executions.open, self._executions.of_jobs.values()) if not is_waiting(run))
