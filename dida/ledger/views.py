"""Durable runs in the form of plain ones, so that `result`, `runs` and `changes` show both alike."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile, islice

from msgspec.structs import replace

from dida.chains.records import Assignment
from dida.chains.run_index import RunIndex
from dida.chains.run_record import Lineage, RunRecord
from dida.ledger import calendar
from dida.ledger.ledger import Ledger
from dida.ledger.rows import ACTIVE, CANCELLED, COMPENSATING, DONE, ENDED, FAILED, PARKED, QUEUED, RUNNING, WAITING, Job
from dida.ledger.tree import awaited_signals, waiting_for
from dida.wire.runs import GOING_ON, PHASES, ListRuns

_PHASES = {DONE: (DONE,), FAILED: (FAILED, CANCELLED), GOING_ON: tuple(set(PHASES) - set(ENDED))}


class Views:
    """Snapshots of a ledger's jobs. `runs` has their children."""

    def __init__(self, ledger: Ledger, runs: RunIndex) -> None:
        self._ledger = ledger
        self._runs = runs

    def get(self, name: str) -> RunRecord | None:
        job = self._ledger.find(name)
        return None if job is None else self.of(job)

    def with_key(self, key: str) -> RunRecord | None:
        job = self._ledger.jobs.all.get(self._ledger.jobs.retention.runs.get(key, ""))
        return None if job is None else self.of(job)

    def newest_first(self, first: RunRecord | None, wanted: ListRuns | None) -> Iterator[RunRecord]:
        jobs: Iterator[Job] = reversed(self._ledger.jobs.all.values())
        if first is not None:
            jobs = dropwhile(lambda job: job.id != first.id if first.more else job.start > first.start, jobs)
        if wanted is not None:  # a snapshot costs far more than this test
            phases = (wanted.phase,) if wanted.phase else _PHASES.get(wanted.state or "", PHASES)
            jobs = (job for job in jobs if job.phase in phases and wanted.queue in (None, job.queue))
        if wanted is None or not (wanted.queue or wanted.operator):
            jobs = (job for job in jobs if not job.parent or job.phase in (WAITING, PARKED))
        return map(self.of, jobs)

    def of(self, job: Job) -> RunRecord:
        """Return a job as it is now."""
        position, failure, unsaved = len(job.steps), job.failure, job in self._ledger.jobs.unsaved
        child = self._runs.children.get(job.child)
        worker = child.chain[0].worker if child else failure.worker if failure else ""
        run = RunRecord(
            id=job.id,
            input=job.input,
            chain=[
                Assignment(name, at, worker if at == position else "", "", 0) for at, name in enumerate(job.operators)
            ],
            started=0.0,
            ends=0.0,
            since={},
            after=self._ledger.after,
            confirmed=dict.fromkeys(range(position), 0),
            steps=list(job.steps),
            client_id=job.client_id,
            application=job.application,
            traceparent=job.traceparent,
            start=job.start,
            began=job.began,
            code=job.code or "",
            unsaved=unsaved,
            reported=(position, *child.reported[1:]) if child and child.reported else None,
        )
        if child is not None and position < len(run.chain):
            run.progress = child.progress
            run.retried = (position, *child.retried[1:]) if child.retried else None
            run.chain[position] = replace(run.chain[position], attempt=child.chain[0].attempt)
        more = {"queue_key": job.queue_key, "priority": job.priority, "schedule": job.schedule}
        more |= {"phase": RUNNING if unsaved else job.phase, "waiting_for": self._obstacle(job, child)}
        history = self._ledger.jobs.flows.histories.get(job.id)
        unpaid = list(islice(self._ledger.jobs.compensations.failed.get(job.id, ()), 100))
        more |= {
            "flow": history is not None,
            "parent": job.parent,
            "warnings": job.warnings,
            "failed_compensations": [each.id for each in unpaid],
        }
        if history is not None and job.phase in ACTIVE:
            more["signals"] = awaited_signals(history)
        if failure is not None and job.phase in (PARKED, COMPENSATING):
            more["reason"] = failure.reason
        run.more = {"durable": True, "queue": job.queue} | {name: value for name, value in more.items() if value}
        if job.phase in ENDED:
            parent = self._ledger.jobs.all.get(job.parent)
            caller = (parent.id, parent.began, min(len(parent.steps), len(parent.operators) - 1)) if parent else None
            run.lineage = Lineage(self._ledger.jobs.families.root(job), job.began, bool(job.retry_id), caller)
            run.state = DONE if job.phase == DONE else FAILED
            run.ms = round(max(0.0, job.ended - job.began) * 1000, 3) if job.began else 0.0
        if failure is not None and job.phase in ENDED:
            run.reason, run.traceback, run.failed_at = failure.reason, failure.traceback, position
            run.printed, run.error, run.failed_attempt = {position: failure.printed}, failure.error, failure.attempt
            for each in unpaid[:3]:
                run.reason += f"; a compensation failed: {each.failure.reason}" if each.failure else ""
        return run

    def _obstacle(self, job: Job, child: RunRecord | None) -> str:
        if self._ledger.jobs.halted and child is None and job.phase in (QUEUED, RUNNING):
            return "room in the storage: delete records, purge a queue, or raise --max-memory"
        if job.phase == QUEUED:
            backlog = self._ledger.jobs.backlogs[job.queue]
            if job in backlog.returning:
                return f"a free slot in queue {job.queue}"
            if not backlog.queued[job]:
                return f"its delay, until {calendar.shown(job.not_before)}"
            return backlog.obstacle(job, self._ledger.around.room(), self._ledger.jobs.labels)
        if job.phase == COMPENSATING or (job.flow and job.phase not in ENDED):
            return waiting_for(self._ledger.jobs, job)
        if child is not None and (child.waits or child.unsent):
            label = self._ledger.jobs.labels.label_of(job)
            return f"a worker with the label {label}" if label else f"a worker that has {child.chain[0].operator}"
        return "a free thread" if child is not None and child.queued is not None else ""
