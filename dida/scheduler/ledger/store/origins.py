"""Tells epilogues from other runs, and finds the run to which each reacts."""

from __future__ import annotations

from dida.functions.failure import FAILURE_FORM
from dida.protocols.wire.exemptions import is_ending
from dida.scheduler.ledger.store.rows import Job


def is_epilogue(job: Job) -> bool:
    """Return True if a run is an epilogue: an `on_failure` hook, or a framework's record of how a task ended."""
    return is_ending(job.call) or (job.call is not None and job.call.form == FAILURE_FORM)


def source_of(job: Job) -> str:
    """Return the id of the run to which an epilogue reacts, or an empty string if `job` is no epilogue."""
    call = job.call
    return call.sent_by if call is not None and call.sent_by and not job.parent and is_epilogue(job) else ""
