"""The results of runs, and the clients that wait for them."""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred

from dida import errors
from dida.chains.run_record import RunRecord, in_progress, outcome
from dida.errors import DidaError
from dida.protocols.deadlines import Deadline, Deadlines
from dida.protocols.lines import Answer
from dida.wire.messages import Ok, Reply
from dida.wire.runs import DONE, GOING_ON


class Results:
    """The clients that wait for the results of a scheduler's runs, each with its deadline."""

    def __init__(
        self,
        deadlines: Deadlines,
        find: Callable[[str], RunRecord | None] = lambda id: None,
        now: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`find` returns a run as it is now: that of a durable run is a snapshot."""
        self._find = find
        self._now = now
        self._deadlines = deadlines
        self._waiting: dict[str, dict[Deferred[Reply], Deadline]] = {}

    def waiting(self, run: str) -> int:
        """Return the number of clients that wait for the result of a run."""
        return len(self._waiting.get(run, ()))

    def of(self, run: RunRecord, seconds: float, detail: bool = False) -> Answer:
        """Return the run's result, or a Deferred of it. After `seconds` it fails with timed-out; with `detail` that has
        the steps so far."""
        if run.state != GOING_ON and not run.unsaved:
            return _result(run, detail)
        if not seconds:
            raise _still_going_on(run, detail, self._now())
        waiting = self._waiting.setdefault(run.id, {})

        def too_late() -> None:
            del waiting[answer]
            answer.errback(_still_going_on(self._find(run.id) or run, detail, self._now()))

        def cancelled(answer: Deferred[Reply]) -> None:
            if answer in waiting:
                self._deadlines.cancel(waiting.pop(answer))

        answer: Deferred[Reply] = Deferred(cancelled)
        waiting[answer] = self._deadlines.add(seconds, too_late)
        return answer

    def on_end(self, run: RunRecord) -> None:
        """Reply to the clients that wait for a run that has ended."""
        for answer in self._pop(run.id):
            answer.callback(_result(run))

    def close(self, problem: DidaError) -> None:
        """Fail all that wait."""
        for run in list(self._waiting):
            for answer in self._pop(run):
                answer.errback(problem)

    def _pop(self, run: str) -> list[Deferred[Reply]]:
        """Return those that wait for a run; they wait no longer."""
        waiting = self._waiting.pop(run, {})
        for deadline in waiting.values():
            self._deadlines.cancel(deadline)
        answers = list(waiting)
        waiting.clear()
        return answers


def _still_going_on(run: RunRecord, detail: bool, now: float) -> DidaError:
    step = run.current
    at = f", at {step.operator} at position {step.position}" if step is not None else ""
    at += f" on {step.worker}" if step is not None and step.worker else ""  # unknown after a restart
    at += f", waiting for {run.more['waiting_for']}" if "waiting_for" in run.more else ""
    text = f"run {run.id} is still running{at}: ask again, or use a longer timeout"
    return DidaError(errors.TIMED_OUT, text, object=in_progress(run, now) if detail else None)


def _result(run: RunRecord, detail: bool = False) -> Reply:
    if run.state == DONE:
        return Ok(("done", run.output), outcome(run, detail))
    return Ok(("failed", run.reason), outcome(run, detail))
