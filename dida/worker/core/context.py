"""Builds a task's context from the request for its step. Every way to execute a step comes through here."""

from __future__ import annotations

from dida.blobs.references import MAX_ON_LINE, size_on_line
from dida.functions.link import AttemptContext
from dida.protocols.wire.chains import DurableStep, Execute
from dida.protocols.wire.live import FORMAT_9, NEW_RULES
from dida.protocols.wire.runs import CallInfo

SHORT = 1024
"""The least room in bytes that a step gets for an inline output, however full its chain's request already is."""
_PLAIN_STEP = DurableStep("", 0, rules=FORMAT_9)
"""Stands in for the durable part of a plain run's step, which follows the newest rules."""


def attempt_context(request: Execute, is_durable: bool) -> AttemptContext:
    """Return what an attempt needs to know about its run."""
    call = request.call if request.call and not request.place[1] else CallInfo()
    step = request.durable_step or _PLAIN_STEP
    return AttemptContext(
        attempt=request.assignment.attempt,
        started=request.start,
        scheduled=step.scheduled,
        form=call.form,
        is_durable=is_durable,
        caller=step.caller,
        blobs=request.blobs,
        room=_inline_output_limit(request),
        is_spared=step.rules < NEW_RULES,
        leader_time=step.time,
        is_backfill=step.is_backfill,
        predates_format_9=step.rules < FORMAT_9,
        options=step.options,
    )


def _inline_output_limit(request: Execute) -> int:
    """Return the most bytes of a step's output that may be sent inline, and not through the blob store.

    Return 0 if the output cannot go to the blob store.
    """
    if not request.blobs:
        return 0
    outputs = request.chain_bytes or sum(
        size_on_line(step.output) + len(step.shape) for step in request.chain[: request.next]
    )
    input = size_on_line(request.input) if request.next + 1 < request.size else 0
    return max(SHORT, MAX_ON_LINE - input - outputs)
