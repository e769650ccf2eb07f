"""Epilogues tell a framework about the runs that end without their step's code having a say.

A run that names one (`CallInfo.epilogue`) may be cancelled, or may fail for a reason of the system's. The same commit
then queues a run of that operator. It waits in the default queue, since the run's own may be paused or have no worker.
"""

from __future__ import annotations

from dida.chains.run_ids import computed
from dida.ledger.rows import CANCELLED, Job, Postponed
from dida.wire.runs import CallInfo

PRIORITY = 1_000_000


def epilogue_of(
    job: Job, phase: str, wait: Postponed | None, number: int, was_interrupted: bool, has_decided: bool
) -> Job | None:
    """Return the epilogue of a run that is cancelled or fails, if it needs one. `number` is that of the newest run."""
    if job.call is None or not job.call.epilogue:
        return None
    if phase == CANCELLED:
        ending = "interrupted" if was_interrupted else "cancelled", ""
    elif job.failure is not None and job.failure.error is None:
        ending = "failed", job.failure.reason
    else:
        return None
    if has_decided:
        ending = "unsettled", ending[1] or "it was cancelled twice"
    return Job(
        computed(f"{job.id} epilogue {number}", "", (), ""),
        job.input if wait is None or wait.input is None else wait.input,
        (job.call.epilogue,),
        priority=PRIORITY,
        traceparent=job.traceparent,
        call=CallInfo(summary=f"for run {job.id}", awaits_operator=True, ending=ending),
    )


def is_epilogue(job: Job) -> bool:
    """Return True for the run of an epilogue."""
    return job.call is not None and job.call.ending is not None
