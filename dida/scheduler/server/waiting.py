"""Holds requests that wait for an event, with a timeout for each and a limit on their number."""

from __future__ import annotations

from typing import Generic, TypeVar

from twisted.internet.defer import Deferred

from dida.errors import DidaError, Unavailable
from dida.process.deadlines import Deadline, Deadlines

T = TypeVar("T")


class WaitingRoom(Generic[T]):
    """Waiting requests, grouped by a name. Each resumes when `call` is given its name, or when it times out."""

    def __init__(self, deadlines: Deadlines, limit: int, full: str) -> None:
        """Allow up to `limit` waiting requests. `full` is the error message for any further request."""
        self._deadlines = deadlines
        self._limit = limit
        self._full = full
        self._size = 0
        self._waiting: dict[str, dict[Deferred[T | None], Deadline]] = {}

    def __len__(self) -> int:
        return self._size

    def __contains__(self, name: str) -> bool:
        return name in self._waiting

    def wait(self, name: str, seconds: float) -> Deferred[T | None]:
        """Return a Deferred that fires with the value of `call(name, value)`, or with None after `seconds`.

        Raises Unavailable if too many requests are waiting.
        """
        if self._size >= self._limit:
            raise Unavailable(self._full)
        here = self._waiting.setdefault(name, {})

        def given_up(waiting: Deferred[T | None]) -> None:
            self._leave(name, waiting)

        def too_late() -> None:
            self._leave(name, waiting)
            waiting.callback(None)

        waiting: Deferred[T | None] = Deferred(given_up)

        here[waiting] = self._deadlines.add(seconds, too_late)
        self._size += 1
        return waiting

    def call(self, name: str, value: T | None = None) -> None:
        """Wake the requests that wait for `name`, and pass them `value`."""
        for waiting in list(self._waiting.get(name, ())):
            if self._leave(name, waiting):
                waiting.callback(value)

    def call_all(self, but: str | None = None) -> None:
        """Wake all waiting requests, except those that wait for the name `but`."""
        for name in list(self._waiting):
            if name != but:
                self.call(name)

    def close(self, problem: DidaError) -> None:
        """Fail all waiting requests with `problem`."""
        for name, here in list(self._waiting.items()):
            for waiting in list(here):
                if self._leave(name, waiting):
                    waiting.errback(problem)

    def _leave(self, name: str, waiting: Deferred[T | None]) -> bool:
        """Remove a waiting request; return False if it was not there."""
        here = self._waiting.get(name, {})
        deadline = here.pop(waiting, None)
        if deadline is None:
            return False
        self._deadlines.cancel(deadline)
        self._size -= 1
        if not here:
            del self._waiting[name]
        return True
