"""Settles a step that was interrupted after it had decided how it ends (`dida.functions.decisions`).

The step may already have acted on its decision, so a cancellation, a deadline or a final loss must not give its run
another ending. The step is launched once more, without a deadline, and that execution completes the decided ending. A
cancellation is put off meanwhile, and then applies to whatever is left of the run.
"""

from __future__ import annotations

from dida.ledger.rows import CANCELLED, FAILED, Failure, Job


def interruption_of(job: Job, failure: Failure) -> tuple[str, str] | None:
    """Return the kind and the description of an ending that the step's code has not chosen, or else None."""
    if job.cancelling:
        return CANCELLED, ""
    is_timeout = failure.error is not None and failure.error[0] == "TimeoutError" and not failure.traceback
    return (FAILED, failure.reason) if failure.error is None or is_timeout else None


def begin(job: Job, interruption: tuple[str, str]) -> None:
    """Put an interruption off until the step has been settled."""
    job.settling = interruption
    job.cancelling = False


def finish(job: Job) -> bool:
    """Note that the step has ended or waits for a retry. Return True if a cancellation was put off until now."""
    interruption, job.settling = job.settling, None
    return interruption is not None and interruption[0] == CANCELLED
