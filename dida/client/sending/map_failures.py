"""A map fetches an item's failure as soon as it can, but somebody may retry that run before the item's turn."""

from __future__ import annotations

from dida.client.effects import Call, Pause
from dida.client.outcomes import Started
from dida.client.requests.leader_calls import AGAIN
from dida.client.requests.run_calls import RunCalls
from dida.errors import NoSuchRun, TimedOut, Unavailable, UnknownOutcome
from dida.protocols.wire.runs import DONE


def refresh_failure(talk: RunCalls, run: Started) -> Call[bool]:
    """Replace a run's fetched failure with its present outcome, unless the run is gone. Return False if it is open.

    Like `run.value()`, this waits through an outage. It raises NoSuchRun if the result of a retry has been dropped.
    """
    if run.outcome is None or not run.outcome.reason:
        return True

    while True:
        try:
            outcome = yield from talk.ended(Started(run.id), 0.0)
        except NoSuchRun as problem:
            if problem.object.get("state") == DONE:
                raise
            return True
        except (Unavailable, TimedOut, UnknownOutcome) as problem:
            if "state" in problem.object:
                run.outcome = None
                return False
            yield Pause(AGAIN)
        else:
            if outcome.state == DONE or not outcome.members.get("archived"):  # the archive shortens a failure
                run.outcome = outcome
            return True
