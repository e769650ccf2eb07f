"""Limits how many processes of one kind a worker runs at a time."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any

from twisted.internet.defer import Deferred

from dida.worker.core.budget import Budget


class Slots:
    """A resizable first-come, first-served semaphore for steps that need a process."""

    def __init__(self, reactor: Any, size: int) -> None:
        self.size = size
        self.taken = 0
        self._reactor = reactor
        self._waiting: deque[Deferred[bool]] = deque()
        self._is_handing_over = False

    @property
    def waiting(self) -> int:
        """The number of steps that wait for a slot."""
        return len(self._waiting)

    async def take(self, budget: Budget) -> bool:
        """Wait for a slot and return True, or return False if a deadline that the client set passes first.

        Without such a deadline, the wait has no limit of its own.
        """
        if self.taken < self.size and not self._waiting:
            self.taken += 1
            return True
        budget.set_queued(True, self._reactor.seconds())
        admission: Deferred[bool] = Deferred(self._withdraw)
        self._waiting.append(admission)
        if not budget.flexible:
            admission.addTimeout(budget.granted, self._reactor, lambda cancelled, seconds: False)
        if not await admission:
            return False
        budget.set_queued(False, self._reactor.seconds())
        if budget.granted <= 0:
            self.release()
            return False
        return True

    def release(self) -> None:
        """Give a slot back."""
        self.taken -= 1
        self._hand_over()

    def resize(self, size: int) -> None:
        """Change the number of slots. Slots that are in use are not taken away."""
        self.size = size
        self._hand_over()

    def _hand_over(self) -> None:
        if self._is_handing_over:  # a long line of steps that fail at once would recurse
            return
        self._is_handing_over = True
        try:
            while self._waiting and self.taken < self.size:
                self.taken += 1
                self._waiting.popleft().callback(True)
        finally:
            self._is_handing_over = False

    def _withdraw(self, admission: Deferred[bool]) -> None:
        with suppress(ValueError):
            self._waiting.remove(admission)
