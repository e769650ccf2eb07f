"""Lets blocking callers share the code of asynchronous ones."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def finish(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine without an event loop, and return its result. It must never suspend."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
    return result
