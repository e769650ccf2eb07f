"""Runs the scheduler's coroutines (*procedures*): generators that yield a query and are sent its result.

A procedure must not yield inside `try` with `finally`: that clause would run when a discarded state machine is garbage
collected.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable
from typing import Any, TypeVar

from dida.errors import INTERNAL, DidaError
from dida.scheduler.core.effects import Effect, Log, Query, Respond, StopWaiting, Wait

T = TypeVar("T")
Work = Generator[Query, Any, T]


class Tasks:
    """Runs generator-based coroutines (procedures), and tracks the query on which each one is blocked.

    `perform` executes their queries and other effects.
    """

    def __init__(self, perform: Callable[[Effect], None]) -> None:
        self.perform = perform
        self._blocked: dict[Query, tuple[Work[Any], object]] = {}
        self._waits: dict[Hashable, dict[Wait, None]] = {}

    def start(self, work: Work[Any], caller: object = None) -> None:
        """Start a procedure. If `caller` is given, a `Respond` effect delivers the result or exception to it."""
        self._advance(work, caller, None)

    def resume(self, query: Query, result: object = None) -> None:
        """Give a procedure the result of its query. Only the first result counts."""
        if task := self._blocked.pop(query, None):
            if type(query) is Wait and (waits := self._waits.get(query.key)):
                waits.pop(query, None)
                if not waits:
                    del self._waits[query.key]
            self._advance(*task, result)

    def notify(self, key: Hashable, result: object = True) -> None:
        """Resume the procedures that wait for a key."""
        for wait in self._waits.pop(key, ()):
            if wait.seconds is not None:
                self.perform(StopWaiting(wait))
            self.resume(wait, result)

    def _advance(self, work: Work[Any], caller: object, result: object) -> None:
        try:
            query = work.send(result)
        except StopIteration as end:
            if caller is not None:
                self.perform(Respond(caller, end.value))
        except Exception as problem:  # noqa: BLE001 - it concerns only this procedure
            self.perform(Log("error", "a bug", problem) if caller is None else Respond(caller, problem))
        else:
            self._blocked[query] = work, caller
            if type(query) is Wait:
                self._waits.setdefault(query.key, {})[query] = None
                if query.seconds is None:
                    return
            try:
                self.perform(query)
            except Exception as bug:  # noqa: BLE001 - the procedure and its caller must not wait for ever
                self.perform(Log("error", "a bug", bug))
                self.resume(query, DidaError(INTERNAL, "a bug at the scheduler; its log has the details"))


def checked(query: Query) -> Work[Any]:
    """Return the result of a query, or raise it if it is an error."""
    if isinstance(result := (yield query), DidaError):
        raise result
    return result
