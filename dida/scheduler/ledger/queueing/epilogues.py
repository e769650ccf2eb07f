"""Builds *epilogues*: runs that react to another run's failure or cancellation, and are queued in the same commit.

An operator's `on_failure` hook is the epilogue of its failures, unless a framework has named its own with the run
(`CallInfo.epilogue`). A framework's steps report their exceptions themselves, so its epilogue runs only for
cancellations and for failures that the system causes.

Epilogues wait in the default queue, since the run's own may be paused or have no worker. But a hook whose task declares
a queue waits there. A pause holds back hooks, but not a framework's epilogue, for which a result is waiting.
"""

from __future__ import annotations

from collections.abc import Iterable

from dida.blobs.references import size_on_line, value_reference
from dida.functions.failure import FAILURE_FORM, Failure, encode_failure
from dida.protocols.wire.exemptions import is_ending, is_exempt, is_sending
from dida.protocols.wire.options import LEFT_TO_TASK
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import CallInfo
from dida.scheduler.ledger.store.origins import is_epilogue
from dida.scheduler.ledger.store.rows import CANCELLED, FAILED, Job, Postponed

PRIORITY = 1_000_000
MAX_HOOK_INPUT_BYTES = 128 * 1024
"""The size of the largest step input that is passed on to an `on_failure` hook.

The hook's own input includes it, and must fit into one protocol message.
"""


def epilogue_of(
    job: Job, phase: str, wait: Postponed | None, number: int, was_interrupted: bool, has_decided: bool
) -> Job | None:
    """Build the follow-up run (epilogue) for a run that has failed or was cancelled, or return None if it needs none.

    `number` is the sequence number of the ledger's newest run.
    """
    input = job.steps[-1].output if job.steps else job.input
    if wait is not None and wait.input is not None:
        input = wait.input
    if job.call is not None and job.call.epilogue:
        operator, form = job.call.epilogue, ""
        ending = _ending(job, phase, was_interrupted, has_decided)
        if ending is None:
            return None
    elif job.on_failure and phase == FAILED:
        operator, form, ending = job.on_failure, FAILURE_FORM, None
        input = encode_failure(_failure(job, input))
    else:
        return None
    return Job(
        computed(f"{job.id} epilogue {number}", "", (), ""),
        input,
        (operator,),
        priority=PRIORITY,
        unset=() if ending else LEFT_TO_TASK,
        traceparent=job.traceparent,
        call=CallInfo(form, summary=f"for run {job.id}", awaits_operator=True, ending=ending, sent_by=job.id),
    )


def _ending(job: Job, phase: str, was_interrupted: bool, has_decided: bool) -> tuple[str, str] | None:
    """Return the `(outcome, reason)` that a framework such as Celery should record for a failed or cancelled run.

    Return None if the step raised the error itself, since the step has then reported it already.
    """
    if phase == CANCELLED:
        ending = "interrupted" if was_interrupted else "cancelled", ""
    elif job.failure is not None and job.failure.error is None:
        ending = "failed", job.failure.reason
    else:
        return None
    return ("unsettled", ending[1] or "it was cancelled twice") if has_decided else ending


def _failure(job: Job, input: str) -> Failure:
    assert job.failure is not None
    type_name, message = job.failure.error or ("", job.failure.reason)
    is_large = size_on_line(input) > MAX_HOOK_INPUT_BYTES or value_reference(input) is not None
    kept = None if is_large else str(input)
    return Failure(job.id, job.operator, type_name, message, job.failure.traceback, kept, job.failure.expected)


def records_ending(job: Job) -> bool:
    """Return True if a run is the epilogue with which a framework, such as Celery, records how a task ended."""
    return is_ending(job.call)


def sends_periodic_task(job: Job) -> bool:
    """Return True if a schedule has started this run, and its purpose is to submit a periodic task.

    If a user starts the same operator directly, that counts as an ordinary run.
    """
    return bool(job.schedule) and is_sending(job.operators[0])


def is_for_any_worker(job: Job) -> bool:
    """Return True for a run that any worker may take (`dida.protocols.wire.exemptions`)."""
    return is_exempt(job.operators[0] if job.schedule else "", job.call)


def would_loop(epilogue: Job, lineage: Iterable[Job]) -> bool:
    """Return True if queueing `epilogue` could cause an endless chain of epilogues.

    `lineage` is the ended run and its ancestors. There is a loop if any of them is an epilogue with the same operator.
    """
    return any(is_epilogue(each) and each.operators == epilogue.operators for each in lineage)
