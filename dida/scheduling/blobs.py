"""Which blobs a scheduler's runs and schedules still need."""

from __future__ import annotations

from dida.blobs.references import digests_in
from dida.ledger.rows import Job
from dida.scheduling.machine import SchedulerMachine
from dida.wire.runs import DONE


def named_blobs(machine: SchedulerMachine) -> set[str]:
    """Return the hashes of the blobs that open runs, retryable runs and schedules name."""
    named: set[str] = set()
    for run in machine.runs.open:
        named.update(digests_in(run.input), *(digests_in(step.output) for step in run.chain))
    if (ledger := machine.election.state.ledger) is not None:
        jobs = ledger.jobs
        for (_, id), digests in ledger.table.blobs.items():
            job: Job | None = jobs.all.get(id.partition("/")[0])
            root = job and job.ended and jobs.all.get(jobs.families.root(job))
            if not (root and root.phase == DONE):
                named |= digests
    return named


def may_delete(machine: SchedulerMachine) -> bool:
    """Return True if no ledger can name a blob that `named_blobs` does not return."""
    election = machine.election
    return election.has_no_ledger or (election.state.certain and election.state.ledger is not None)
