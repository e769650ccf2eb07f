"""An event loop that can go on running while one of its callbacks blocks.

In a test, a task runs inside the call that sends it. If the sender is an `async def` task, `enqueue` blocks the loop
which both need. asyncio has no public API for this, so all uses of its internals are confined to this module.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from threading import RLock
from typing import Any, NamedTuple

MAX_PAUSE_SECONDS = 1.0
"""The longest time that a step's other asyncio tasks are paused while a step that it submitted is running.

They resume after this time, since they may hold a lock that the submitted step needs.
"""


class _Pause(NamedTuple):
    applies_to: Callable[[Context], bool]
    held_back: list[asyncio.Handle]


class LendableLoop(asyncio.SelectorEventLoop):
    """An event loop that can be run again from inside one of its own callbacks, while that callback blocks.

    Only one thread runs the loop at a time.
    """

    _ready: deque[asyncio.Handle]
    _thread_id: int | None

    def __init__(self) -> None:
        super().__init__()
        self.step_locks: list[RLock] = []
        """The locks of the steps that run on it, outermost first (`dida.testing.lock`)."""
        self._pauses: list[_Pause] = []

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Run the loop in this thread until `condition()` is true. It is checked again after each call of `stop`."""
        asyncio.set_event_loop(self)  # some libraries ask the policy for it
        while not condition():
            try:
                self.run_forever()
            except (SystemExit, KeyboardInterrupt):  # the task that has raised it passes it on, as in a runner
                traceback.print_exc()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        for pause in self._pauses:
            if context is not None and pause.applies_to(context):
                handle = asyncio.Handle(callback, args, self, context)
                pause.held_back.append(handle)
                return handle
        return super().call_soon(callback, *args, context=context)

    @contextmanager
    def lent(self, is_senders: Callable[[Context], bool]) -> Iterator[None]:
        """Release the loop from the current callback, so that any thread can run the loop during the block.

        The other asyncio tasks of the calling step pause for up to `MAX_PAUSE_SECONDS`, so that the steps they submit
        stay in order. `is_senders` recognizes these tasks by their context.
        """
        owner = self._thread_id
        task = asyncio.current_task()
        ready_count = len(self._ready)
        pause = _Pause(is_senders, [self._ready.popleft() for _ in range(ready_count)])
        self._pauses.append(pause)
        timer = self.call_later(MAX_PAUSE_SECONDS, self._resume, pause)

        if task is not None:
            asyncio._leave_task(self, task)
        self._thread_id = None
        asyncio._set_running_loop(None)
        try:
            yield
        finally:
            asyncio._set_running_loop(self)
            self._thread_id = owner
            if task is not None:
                asyncio._enter_task(self, task)

            timer.cancel()
            self._resume(pause)
            while len(self._ready) < ready_count:  # the interrupted iteration has counted its callbacks already
                self.call_soon(lambda: None)
            self.stop()  # the borrower may have consumed a stop that was meant for the owner

    def _resume(self, pause: _Pause) -> None:
        if pause in self._pauses:
            self._pauses.remove(pause)
            self._ready.extendleft(reversed(pause.held_back))

    async def close_generators(self) -> None:
        """Close the suspended asynchronous generators, and allow new ones."""
        await self.shutdown_asyncgens()
        self._asyncgens_shutdown_called = False
