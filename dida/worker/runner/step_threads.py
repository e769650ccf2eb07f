"""The threads in which a shared runner executes steps.

The worker decides how many steps run at a time, and a step reports its own outcome. So this needs neither the limit nor
the futures of `ThreadPoolExecutor`, which cost as much as an empty step.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from threading import Thread

from dida.worker.runner.unpatched import SimpleQueue

Inbox = SimpleQueue[Callable[[], None] | None]


class StepThreads:
    """An unbounded thread pool. It reuses the most recently used thread first, since its connections are warm."""

    def __init__(self) -> None:
        self._idle: list[Inbox] = []
        self._numbers = count()
        self._is_stopped = False

    def start(self, call: Callable[[], None]) -> None:
        """Run a call in an idle or new thread. Any thread may call this. Raises RuntimeError if none can start."""
        try:
            inbox = self._idle.pop()
        except IndexError:
            inbox = SimpleQueue()
            Thread(target=self._work, args=(inbox,), name=f"operators_{next(self._numbers)}", daemon=True).start()
        inbox.put(call)

    def stop(self) -> None:
        """Let each thread end once it is idle."""
        self._is_stopped = True
        while self._idle:
            self._idle.pop().put(None)

    def _work(self, inbox: Inbox) -> None:
        while call := inbox.get():
            call()
            del call  # an idle thread must not hold large values
            if self._is_stopped:
                return
            self._idle.append(inbox)
