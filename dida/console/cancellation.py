"""What the command line and the console say once the scheduler has accepted a cancellation."""

from __future__ import annotations

from dida.console.tables import printable
from dida.errors import NO_SUCH_RUN, DidaError
from dida.protocols.wire.run_reports import read_report

CANCEL_WAIT = 1.0
"""How many seconds a cancel command waits for the run to finish."""
_ENDS = {"done": "was done before it could be cancelled", "failed": "failed before it could be cancelled"}


def ended(run: str, phase: str) -> str:
    """Return the message for a run that has finished after a request to cancel it.

    It may have succeeded or failed before the cancellation took effect.
    """
    return f"run {run} {_ENDS.get(phase, 'is cancelled')}"


def requested(run: str, problem: DidaError) -> str:
    """Return the message for a cancelled run whose outcome has not arrived.

    `problem` is the error of the wait. If that is `timed-out`, it carries the run's status.
    """
    if problem.code == NO_SUCH_RUN:  # only ended runs are dropped
        return f"run {run} has ended"
    status = read_report(problem.object)
    text = f"run {run}: cancellation requested, waiting for {status.waiting_for or 'its step to end'}"
    if status.flow and status.phase != "compensating":
        text += "; a second cancel, 10 s or more after the first, stops the flow"
    return printable(text)
