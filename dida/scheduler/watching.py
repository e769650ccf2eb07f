"""The clients that watch all runs: each hears of changes, together, a few times a second."""

from __future__ import annotations

from collections.abc import Callable

from attrs import frozen
from twisted.internet.defer import Deferred

from dida.chains.run_view import brief
from dida.chains.runs import Runs
from dida.protocols.lines import Answer, ok
from dida.wire.messages import Reply
from dida.wire.runs import Changes

EARLY = 0.5
"""Time before its deadline at which a client hears that nothing has changed, in seconds."""
MAX_WATCHING = 100
"""The most clients that wait; further ones hear at once what there is."""


@frozen(eq=False)
class _Waiting:
    answer: Deferred[Reply]
    request: Changes
    until: float


class Watching:
    """The clients that wait for changes of a scheduler's runs."""

    def __init__(self, runs: Runs, now: Callable[[], float]) -> None:
        self._runs = runs
        self._now = now
        self._waiting: list[_Waiting] = []

    def watch(self, request: Changes) -> Answer:
        """Reply with what has changed: at once to a client that has not asked before, else when there is something."""
        if request.number is None or len(self._waiting) >= MAX_WATCHING:
            return self._changes(request)
        waiting: _Waiting
        answer: Deferred[Reply] = Deferred(lambda answer: self._waiting.remove(waiting))
        waiting = _Waiting(answer, request, self._now() + request.deadline - EARLY)
        self._waiting.append(waiting)
        return answer

    def look(self) -> None:
        """Reply to the clients that miss something, or have waited long enough; called a few times a second."""
        now, number = self._now(), self._runs.changed.number
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            if each.request.number != number or now >= each.until:
                each.answer.callback(self._changes(each.request))
            else:
                self._waiting.append(each)

    def _changes(self, request: Changes) -> Reply:
        changed, number = self._runs.changed, request.number
        if number is not None and number > changed.number:
            number = None  # it is another scheduler's
        found = changed.after(number or 0)
        runs = [
            brief(run)
            for run in map(self._runs.shown, found[: request.limit])
            if run and not (run.durable and run.durable.parent)
        ]
        gap = number is None or len(found) > request.limit or changed.has_gap(number)
        ended = {"done": self._runs.done, "failed": self._runs.failed}
        return ok(number=changed.number, runs=runs, **ended, **({"gap": True} if gap else {}))
