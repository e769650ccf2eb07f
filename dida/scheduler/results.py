"""The results of runs, and the clients that wait for them."""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred

from dida.chains.run_view import RunView, result, still_running
from dida.errors import DidaError
from dida.protocols.deadlines import Deadline, Deadlines
from dida.protocols.lines import Answer
from dida.wire.messages import Reply
from dida.wire.runs import GOING_ON


class Results:
    """The clients that wait for the results of a scheduler's runs, each with its deadline."""

    def __init__(self, deadlines: Deadlines, find: Callable[[str], RunView | None], now: Callable[[], float]) -> None:
        """`find` returns a run as it is now."""
        self._find = find
        self._now = now
        self._deadlines = deadlines
        self._waiting: dict[str, dict[Deferred[Reply], tuple[Deadline, bool]]] = {}
        """By run: each client's deadline, and whether it wants the details."""

    def waiting(self, run: str) -> int:
        """Return the number of clients that wait for the result of a run."""
        return len(self._waiting.get(run, ()))

    def of(self, run: RunView, seconds: float, detail: bool = False) -> Answer:
        """Return the run's result, or a Deferred of it. After `seconds` it fails with timed-out; with `detail` that has
        the steps so far."""
        if run.state != GOING_ON:
            return result(run, detail)
        if not seconds:
            raise still_running(run, detail, self._now())
        waiting = self._waiting.setdefault(run.id, {})

        def too_late() -> None:
            del waiting[answer]
            answer.errback(still_running(self._find(run.id) or run, detail, self._now()))

        def cancelled(answer: Deferred[Reply]) -> None:
            if answer in waiting:
                self._deadlines.cancel(waiting.pop(answer)[0])

        answer: Deferred[Reply] = Deferred(cancelled)
        waiting[answer] = self._deadlines.add(seconds, too_late), detail
        return answer

    def on_end(self, run: RunView) -> None:
        """Reply to the clients that wait for a run that has ended."""
        for answer, detail in self._pop(run.id):
            answer.callback(result(run, detail))

    def close(self, problem: DidaError) -> None:
        """Fail all that wait."""
        for run in list(self._waiting):
            for answer, _ in self._pop(run):
                answer.errback(problem)

    def _pop(self, run: str) -> list[tuple[Deferred[Reply], bool]]:
        """Return those that wait for a run; they wait no longer."""
        waiting = self._waiting.pop(run, {})
        for deadline, _ in waiting.values():
            self._deadlines.cancel(deadline)
        answers = [(answer, detail) for answer, (_, detail) in waiting.items()]
        waiting.clear()
        return answers
