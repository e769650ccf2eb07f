"""Which blobs a scheduler's runs and schedules still need."""

from __future__ import annotations

from collections.abc import Collection
from operator import itemgetter

from dida.blobs.references import digests_in
from dida.protocols.wire.runs import DONE
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.ended.retention import MAX_AGE
from dida.scheduler.ledger.store.rows import Job


def _of_plain(run: ExecutionRecord) -> set[str]:
    outputs = [step.output for step in run.chain] + [step.output for step in run.steps]
    return digests_in(run.input).union(*map(digests_in, outputs))


def named_blobs(machine: SchedulerMachine, ended_too: bool = False) -> set[str]:
    """Return the hashes of the blobs that open runs, retryable runs and schedules refer to.

    With `ended_too`, all runs in memory count.
    """
    named: set[str] = set()
    for run in machine.executions.open:
        named |= _of_plain(run)
    for run in machine.executions.newest_first():
        if ended_too or run.state != DONE:
            named |= _of_plain(run)
    if (ledger := machine.election.state.ledger) is not None:
        jobs = ledger.jobs
        for (_, id), digests in ledger.table.blobs.items():
            job: Job | None = jobs.all.get(id.partition("/")[0])
            root = job and job.ended and jobs.all.get(jobs.families.root(job))
            if ended_too or not (root and root.phase == DONE) or root.id in jobs.compensations.failed:
                named |= digests
    return named


def result_blobs(machine: SchedulerMachine) -> set[str]:
    """Return the hashes of the blobs in the inputs and results of successful top-level runs.

    A run counts only while clients can still read it in full. Non-durable runs stay in memory until the space is
    needed, so this function skips those older than `MAX_AGE`, the age limit of durable runs.
    """
    oldest, texts = machine.election.environment.clock.earliest() - MAX_AGE, []
    for run in machine.executions.newest_first():
        if run.state == DONE and run.start + run.ms / 1000 > oldest:
            texts += [run.input, *(step.output for step in run.steps[-1:])]
    if (ledger := machine.election.state.ledger) is not None:
        for _, id in ledger.table.blobs:
            if (job := ledger.jobs.all.get(id)) and job.phase == DONE and not job.parent:
                texts += [job.input, *(step.output for step in job.steps[-1:])]
    return {digest for text in texts for digest in digests_in(text)}


def last_uses(machine: SchedulerMachine, ids: Collection[str]) -> dict[str, float]:
    """Return when the given finished runs last used each of their blobs, by the blob's hash.

    A run uses its blobs until it finishes. For a run that a flow has called, the end of the outermost flow counts
    instead, if that flow has finished. Runs that are no longer in memory are ignored.
    """
    uses: list[tuple[float, set[str]]] = []
    uses += ((run.start + run.ms / 1000, _of_plain(run)) for id in ids if (run := machine.executions.get(id)))
    if (ledger := machine.election.state.ledger) is not None:
        jobs = ledger.jobs
        for job in filter(None, map(jobs.all.get, ids)):
            ended = jobs.all.get(jobs.families.root(job), job).ended
            for row in (*jobs.packing.gather(job).rows, *jobs.attempts.records_of(job.id)):
                if digests := ledger.table.blobs.get((type(row), row.id)):
                    uses.append((max(ended, job.moved), digests))
    return {digest: ended for ended, digests in sorted(uses, key=itemgetter(0)) for digest in digests}


def may_delete(machine: SchedulerMachine) -> bool:
    """Return True if this scheduler knows all references to blobs, and so may delete unused ones.

    That is so if there is no ledger, or if this scheduler is the only leader. Otherwise `named_blobs` could miss a
    reference.
    """
    election = machine.election
    return election.has_no_ledger or election.state.is_sole_leader
