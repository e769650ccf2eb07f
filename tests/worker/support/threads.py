"""A reactor for tests of a worker's threads."""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue

from twisted.internet.task import Clock

SECONDS = 10.0
"""More than any of these calls takes."""


class Reactor(Clock):
    """Virtual time, and calls from threads that are made when the test says so."""

    def __init__(self) -> None:
        super().__init__()
        self.from_threads: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def callFromThread(self, call: Callable[[], None]) -> None:
        self.from_threads.put(call)

    def until(self, condition: Callable[[], bool]) -> None:
        """Make calls until it is true."""
        while not condition():
            self.from_threads.get(timeout=SECONDS)()
