"""Notices a flow that uses asyncio.

Without a running loop, asyncio raises a RuntimeError that `except Exception` would hide. So a flow runs with a stand-in
for the loop and the current task, and using either ends the flow.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_stack
from typing import Any, NoReturn


class _StandIn:
    def __init__(self, name: str, on_use: Callable[[], NoReturn]) -> None:
        self._name = name
        self._on_use = on_use

    def get_name(self) -> str:
        """Return a task name, which `logging` requests from the current asyncio task."""
        return self._name

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # debuggers and `inspect` probe for these
            raise AttributeError(name)
        if _is_bystander():
            raise RuntimeError("no running event loop")
        self._on_use()


def _is_bystander() -> bool:
    """Return True within a finalizer or a log handler: they run in the flow's thread, but are not its code."""
    return any(
        frame.f_code.co_name == "__del__" or frame.f_globals.get("__name__") in ("logging", "weakref")
        for frame, _ in walk_stack(inspect.currentframe())
    )


@contextmanager
def no_loop(name: str, on_use: Callable[[], NoReturn]) -> Iterator[None]:
    """Install a fake asyncio loop and task in this thread, which call `on_use` when the flow's code uses them.

    Finalizers and log handlers get a RuntimeError instead. If a real loop is running, do nothing: its awaitables then
    yield, which the replay detects.
    """
    if asyncio._get_running_loop() is not None:
        yield
        return
    stand_in: Any = _StandIn(name, on_use)
    asyncio._set_running_loop(stand_in)  # asyncio's interface for other implementations of loops and tasks
    asyncio._enter_task(stand_in, stand_in)
    try:
        yield
    finally:
        asyncio._leave_task(stand_in, stand_in)
        asyncio._set_running_loop(None)
