"""Starts, changes or awaits many runs in one request. `dida.client.requests.run_calls` has the rules for each one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import NamedTuple

from dida.base.decoding import convert
from dida.client.effects import Call, Pause
from dida.client.outcomes import Started
from dida.client.requests.leader_calls import AGAIN, STANDBY_LOOK
from dida.client.requests.run_calls import RELAY_TIMEOUT, RunCalls
from dida.errors import DidaError, LineTooLong, NoSuchRun, TimedOut, Unavailable, UnknownOutcome, UnknownVerb
from dida.functions.origin import waiting_for
from dida.protocols.wire.batches import MAX_RUNS, AwaitRuns, CancelRuns, ChangedRuns, RetryRuns, StartRuns
from dida.protocols.wire.runs import EARLIER, Run

MAX_CHANGES = 500
"""The most runs that one request cancels or retries."""
GLANCE = 0.05
"""The seconds for which a question about a single run waits."""
MAX_GLANCES = 20
"""The most of those in one round that find their run open."""
PAUSE_PER_RUN = 2e-5
"""Seconds before a question for each run that it names, since the leader looks at all of them."""


class Stored(NamedTuple):
    """What a batch has stored: its first runs."""

    ids: list[str]
    refusal: str = ""
    """The code of the error that the next run has got, if it has got one."""
    earlier: Mapping[str, str] | None = None
    """By id, the `Started.earlier` of those runs for which it is not empty."""


def start_runs(talk: RunCalls, requests: Sequence[Run]) -> Call[Stored]:
    """Try once to store durable runs, which have ids. Raises DidaError."""
    deadline = min(talk.deadline, STANDBY_LOOK) if len(talk.nodes.schedulers) > 1 else talk.deadline
    reply = yield from talk._ask_scheduler(StartRuns(tuple(requests), deadline=deadline), talk.now())
    return Stored(reply.object["runs"], reply.object.get("refused", ""), reply.object.get(EARLIER))


class BatchChanger:
    """Cancels or retries one series of runs."""

    def __init__(self) -> None:
        self._has_batches = True

    def change_first(self, talk: RunCalls, request: CancelRuns | RetryRuns) -> Call[list[bool]]:
        """Return `ChangedRuns.changed`. If that is empty, the first run needs its own request. Raises DidaError."""
        if not self._has_batches:
            return []
        try:
            reply = yield from talk.ask_leader(request)
        except (UnknownVerb, LineTooLong):  # an older scheduler, or a low --max-line
            self._has_batches = False
            return []
        return convert(reply.object, ChangedRuns).changed


class Awaiter:
    """Waits for the first of several runs, also through an outage."""

    def __init__(self, talk: RunCalls) -> None:
        self._talk = talk
        self._gives_up_on_outbox = talk.now() + RELAY_TIMEOUT

    def some_ended(self, runs: Sequence[Started], seconds: float = inf) -> Call[dict[Started, str | None]]:
        """Return those of the first MAX_RUNS that have ended, each with its output if that is all there is to know.

        It waits for a few seconds at most, and then returns none. A run that is not kept counts as ended.
        """
        runs, seconds = runs[:MAX_RUNS], min(seconds, STANDBY_LOOK)
        if not seconds:
            return (yield from self._look(runs, 0.0))
        with waiting_for((run.id for run in runs), None):
            if len(runs) > MAX_GLANCES and not self._talk.executes_senders_code:
                yield Pause(min(seconds, PAUSE_PER_RUN * len(runs)))
            return (yield from self._look(runs, seconds))

    def _look(self, runs: Sequence[Started], seconds: float) -> Call[dict[Started, str | None]]:
        ids = tuple(run.id for run in runs)
        try:
            request = AwaitRuns(ids, seconds, deadline=STANDBY_LOOK)
            found = (yield from self._talk._ask_scheduler(request, self._talk.now() + seconds)).object
        except UnknownVerb:
            found = {"unknown": ids}
        except (Unavailable, TimedOut, UnknownOutcome):
            yield Pause(min(seconds, AGAIN))
            return {}

        outputs, unknown = found.get("ended", {}), set(found.get("unknown", ()))
        ended = {run: outputs[run.id] for run in runs if run.id in outputs}
        doubtful = [run for run in runs if run.id in unknown]
        if seconds and not ended and not doubtful:
            doubtful = [runs[0]]  # its status may say that no worker has the task
        glances = 0
        for run in doubtful:
            if (yield from self._has_ended(run)):
                ended[run] = None
            elif (glances := glances + 1) >= MAX_GLANCES:
                break
        return ended

    def _has_ended(self, run: Started) -> Call[bool]:
        try:
            yield from self._talk.ended(run, GLANCE)
        except NoSuchRun:
            return True
        except DidaError as problem:
            if self._talk.executes_senders_code or not isinstance(problem, Unavailable | TimedOut):
                raise  # in a test, no more time can end it
            run.is_overdue = "unsent" in problem.object and self._talk.now() > self._gives_up_on_outbox
            return run.is_overdue
        return True
