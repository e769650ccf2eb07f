"""Controls the scheduler and the worker of a test client, which otherwise never change or go away."""

from __future__ import annotations

from collections import deque
from typing import Any

from dida.testing.ledger import LocalScheduler


class _Inbox(deque[Any]):
    """The requests for a worker. It seems empty while the worker is away, so that the scheduler delivers none."""

    is_away = False

    def __bool__(self) -> bool:
        return not self.is_away and len(self) > 0


class Workers:
    """Takes a test client's worker away, brings it back, and replaces its leader."""

    def __init__(self, scheduler: LocalScheduler) -> None:
        self.are_away = False
        self._scheduler = scheduler

    def leave(self) -> None:
        """Let the worker execute no turns and no steps."""
        self._set_away(True)

    def come_back(self) -> None:
        """Let the worker do all that has piled up."""
        self._set_away(False)
        self._scheduler.settle()

    def change_leader(self) -> None:
        """Load the ledger again from its stored rows, as a new leader does. The worker forgets its replays."""
        are_away = self.are_away
        self._set_away(False)
        self._scheduler.crash()
        self._set_away(are_away)
        self._scheduler.settle()

    def _set_away(self, are_away: bool) -> None:
        self.are_away = are_away
        for name in ("_turns", "_steps"):
            inbox = _Inbox(getattr(self._scheduler, name))
            inbox.is_away = are_away
            setattr(self._scheduler, name, inbox)
