"""Lets blocking callers share the code of asynchronous ones."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def finish(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that only awaits blocking calls, and so never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
    return result
