"""Settles an interrupted step, which may already have had effects outside the ledger, by launching it again.

This applies to a step which has decided how it ends (`dida.functions.decisions`), and to an SQL step that is *in
doubt*, because it may have committed (`dida.functions.fences`). A cancellation, a deadline or a final loss must not
give its run another ending. The step is launched again, without a deadline, and that execution completes the decided
ending or looks for the receipt. The interruption is put off meanwhile, and then applies to whatever is left of the run.

A decided step gets one such execution. A step in doubt gets as many as it takes, and is postponed between them. After
`MIN_TRIES_BEFORE_ABANDONING` of them, another cancellation may end its run unsettled.
"""

from __future__ import annotations

from msgspec.structs import replace

from dida.protocols.wire.live import COMMITTED, IN_DOUBT, UNSETTLED
from dida.scheduler.executions.failure import Failure
from dida.scheduler.ledger.store.rows import CANCELLED, FAILED, Doubt, Job

MAX_RETRY_PAUSE_SECONDS = 5.0
"""The most seconds between two tries at settling a step."""
MIN_TRIES_BEFORE_ABANDONING = 120
"""How many attempts to learn whether a step's SQL has committed must fail before the run can give up.

They take about ten minutes. After that, a repeated cancellation may end the run.
"""
MAX_ERROR_CHARACTERS = 300


def record_doubt(job: Job, name: str, token: str) -> str:
    """Update `job.doubt` with the state of the SQL transaction that the latest attempt reports.

    `name` is one of these states:

    - `IN_DOUBT` sets `job.doubt` with `token`, unless it is already set. Return `job.doubt.token`.
    - `COMMITTED` and `ROLLED_BACK` apply only if `token` matches `job.doubt.token`. Return `token`.
    """
    if name == IN_DOUBT:
        job.doubt = job.doubt or Doubt(token)
        return job.doubt.token
    if job.doubt is not None and job.doubt.token == token:
        job.doubt = replace(job.doubt, has_committed=True) if name == COMMITTED else None
    return token


def is_in_doubt(job: Job) -> bool:
    """Return True if a step's SQL may have committed, and an attempt must check before the run ends.

    After `MIN_TRIES_BEFORE_ABANDONING` failed checks, a further cancellation makes the run give up.
    """
    doubt = job.doubt
    return doubt is not None and bool(job.began) and not (job.cancelling and doubt.tries >= MIN_TRIES_BEFORE_ABANDONING)


def is_needed(job: Job, failure: Failure, has_decided: bool) -> bool:
    """Return True if a step must be launched again to establish its true outcome, before `failure` is recorded."""
    is_timeout = failure.error is not None and failure.error[0] == "TimeoutError" and not failure.traceback
    is_interrupted = job.cancelling or failure.error is None or is_timeout
    if job.doubt is not None and is_in_doubt(job):
        return is_interrupted or not (has_decided or job.doubt.has_committed)
    return is_interrupted and has_decided and not job.settling


def may_be_abandoned(job: Job) -> bool:
    """Return True if a repeated cancellation may end a run before its step's true outcome is known."""
    return job.settling == (CANCELLED, "") and (job.doubt is None or job.doubt.tries >= MIN_TRIES_BEFORE_ABANDONING)


def begin(job: Job, failure: Failure | None) -> None:
    """Defer a run's failure or cancellation until its step's true outcome is known.

    `failure` is None for a cancellation between two attempts.
    """
    job.settling = (CANCELLED, "") if job.cancelling or failure is None else (FAILED, failure.reason)
    job.pending_failure = failure
    job.cancelling = False


def next_try(job: Job, error: str) -> tuple[float, str]:
    """Count a failed check of whether a step's SQL has committed.

    Return the seconds until the next check, and the error to show.
    """
    assert job.doubt is not None
    job.doubt = replace(job.doubt, tries=job.doubt.tries + 1)
    job.cancelling = False
    shown = f"{UNSETTLED}: {error}"
    return min(float(job.doubt.tries), MAX_RETRY_PAUSE_SECONDS), shown[:MAX_ERROR_CHARACTERS]


def finish(job: Job) -> bool:
    """Clear the failure or cancellation that was put off for a step. Return True if it was a cancellation.

    Call this when the step has ended, or waits for a retry.
    """
    interruption = job.settling
    job.settling = job.pending_failure = None
    return interruption is not None and interruption[0] == CANCELLED


def fail(job: Job, failure: Failure, has_decided: bool) -> str:
    """Give a job its failure, and return the phase in which it ends."""
    job.failure = failure
    if job.settling and job.doubt is None and not has_decided:  # it is fenced, so the interruption stands
        job.failure = job.pending_failure
        job.cancelling = job.settling[0] == CANCELLED and job.pending_failure is not None
        return job.settling[0]
    return CANCELLED if job.cancelling else FAILED


def close(job: Job, has_decided: bool) -> list[str]:
    """Stop checking the step of a run that ends without success, and return any warning about its SQL.

    The warning says that the SQL has committed, or that it may have. The second kind is omitted in two cases:

    - The run has not begun.
    - The step has recorded its outcome (`has_decided`), and fewer than `MIN_TRIES_BEFORE_ABANDONING` checks have
      failed.

    `job.doubt` stays set, so that a retry can find out whether the SQL has committed.
    """
    finish(job)
    doubt = job.doubt
    if doubt is None:
        return []
    job.doubt = Doubt(doubt.token)
    if doubt.has_committed:
        return [f"{job.operator} has not succeeded, but its SQL has committed: a retry uses the stored result"]
    if has_decided and doubt.tries < MIN_TRIES_BEFORE_ABANDONING:
        return []
    return [f"{job.operator} was not settled, so its SQL may have committed: a retry finds out"] if job.began else []
