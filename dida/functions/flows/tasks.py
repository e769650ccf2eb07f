"""The concurrent coroutines of a flow, and which failures each of them may have seen."""

from __future__ import annotations

from collections import deque
from collections.abc import Coroutine, Iterable, Iterator
from contextvars import Context
from typing import Any

MAX_RANGES = 1000


class Task:
    """One coroutine of a flow. When it finishes, it is appended to the `ended` queue."""

    __slots__ = (
        "calls",
        "cancelled",
        "code",
        "context",
        "ended",
        "error",
        "has_failed_sibling",
        "known",
        "parent",
        "value",
    )

    def __init__(
        self,
        code: Coroutine[Any, Any, Any],
        parent: Task | None,
        ended: deque[Task],
        known: int,
        context: Context | None,
    ) -> None:
        self.code: Coroutine[Any, Any, Any] | None = code
        self.parent = parent
        self.ended = ended
        self.known = known
        """The number of the latest event that raised an exception that this task may have seen, or -1.

        That is an exception in the task or its subtasks, or in its parent before the `map`, `gather` or `first` began.
        """
        self.context = context
        """The task's own `contextvars` context, or None if it shares the flow's."""
        self.value: Any = None
        self.error: BaseException | None = None
        self.cancelled = False
        self.has_failed_sibling = False
        """True if the task was cancelled because another task of its `map`, `gather` or `first` has failed."""
        self.calls: list[int] = []
        """The command numbers of the calls that this task and its subtasks made before any cancellation."""


def lineage(task: Task | None) -> Iterator[Task]:
    """Yield a task and its ancestors."""
    while task is not None:
        yield task
        task = task.parent


def ranges(numbers: Iterable[tuple[int, bool]]) -> tuple[tuple[int, int], ...]:
    """Compress `(number, flag)` pairs into half-open ranges that cover the flagged numbers.

    The numbers must ascend. Once there are `MAX_RANGES` ranges, the last one is extended, and may cover unflagged
    numbers too.
    """
    found: list[tuple[int, int]] = []
    extend = False
    for number, marked in numbers:
        if marked:
            found.append((found.pop()[0] if extend or len(found) == MAX_RANGES else number, number + 1))
        extend = marked
    return tuple(found)
