"""The coroutines of a flow, and which of them know of a failure."""

from __future__ import annotations

from collections import deque
from collections.abc import Coroutine, Iterable, Iterator
from contextvars import Context
from typing import Any, NamedTuple

MAX_RANGES = 1000


class Task:
    """One coroutine. It is appended to `ended` when it ends."""

    __slots__ = ("calls", "cancelled", "code", "context", "ended", "error", "parent", "since", "value")

    def __init__(
        self,
        code: Coroutine[Any, Any, Any],
        parent: Task | None,
        ended: deque[Task],
        since: int,
        context: Context | None,
    ) -> None:
        self.code: Coroutine[Any, Any, Any] | None = code
        self.parent = parent
        self.ended = ended
        self.since = since
        """The number of events that had arrived when its `map`, `gather` or `first` began."""
        self.context = context
        """None if it shares that of its flow."""
        self.value: Any = None
        self.error: BaseException | None = None
        self.cancelled = False
        self.calls: list[int] = []
        """Its calls, and those of its subtasks, until it was cancelled."""


def lineage(task: Task | None) -> Iterator[Task]:
    """Yield a task and its ancestors."""
    while task is not None:
        yield task
        task = task.parent


class Setback(NamedTuple):
    """A failed call, an expired wait or a cancellation, which has raised an exception in a task."""

    rewind: tuple[int, int]
    """The numbers of events and commands before it."""
    tasks: frozenset[Task]
    """That task and its ancestors."""

    def is_known_to(self, caller: Task, cancelled: bool) -> bool:
        """Return True if a later call may be a reaction to it. One of a parallel branch that runs on is not."""
        return cancelled or all(each in self.tasks or each.since > self.rewind[0] for each in lineage(caller))


def ranges(numbers: Iterable[tuple[int, bool]]) -> tuple[tuple[int, int], ...]:
    """Return half-open ranges that cover the ascending numbers marked True. Beyond MAX_RANGES they cover others too."""
    found: list[tuple[int, int]] = []
    extend = False
    for number, marked in numbers:
        if marked:
            found.append((found.pop()[0] if extend or len(found) == MAX_RANGES else number, number + 1))
        extend = marked
    return tuple(found)
