"""What the command line and the console say once the scheduler has accepted a cancellation."""

from __future__ import annotations

from dida.console.tables import printable
from dida.errors import NO_SUCH_RUN, DidaError

CANCEL_WAIT = 1.0
"""Seconds for which they wait for the run to end."""
_ENDS = {"done": "was done before it could be cancelled", "failed": "failed before it could be cancelled"}


def ended(run: str, phase: str) -> str:
    """Return the line for a run that has ended. Its last step may have succeeded, or its flow may have failed."""
    return f"run {run} {_ENDS.get(phase, 'is cancelled')}"


def requested(run: str, problem: DidaError) -> str:
    """Return the line for a run whose outcome did not come. A `timed-out` error has its status."""
    if problem.code == NO_SUCH_RUN:  # only ended runs are dropped
        return f"run {run} has ended"
    status = problem.object
    text = f"run {run}: cancellation requested, waiting for {status.get('waiting_for', 'its step to end')}"
    if status.get("flow") and status.get("phase") != "compensating":
        text += "; a second cancel, 10 s or more after the first, stops the flow"
    return printable(text)
