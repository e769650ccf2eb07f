"""Notices a flow that uses asyncio.

Without a running loop, asyncio raises a RuntimeError that `except Exception` would hide. So a flow runs with a stand-in
for the loop and the current task, and using either ends the flow.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn


class _StandIn:
    def __init__(self, name: str, on_use: Callable[[], NoReturn]) -> None:
        self._name = name
        self._on_use = on_use

    def get_name(self) -> str:
        """Logging asks every current task for this."""
        return self._name

    def __getattr__(self, name: str) -> NoReturn:
        self._on_use()


@contextmanager
def no_loop(name: str, on_use: Callable[[], NoReturn]) -> Iterator[None]:
    """Call `on_use` when this thread uses asyncio's loop or task. With a real loop, awaitables yield and are seen."""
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
