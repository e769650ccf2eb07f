"""Controls the scheduler and the worker of a test client, which otherwise never change or go away."""

from __future__ import annotations

from collections import deque
from typing import Any

from dida.protocols.wire.durable import Signal
from dida.protocols.wire.live import AskFlow
from dida.scheduler.ledger.store.effects import Acknowledge
from dida.testing.ledger import WORKERS, LocalScheduler


class _Turns(deque[Any]):
    """The turns that were sent to the worker. There seem to be none while it is away."""

    is_away = False

    def __bool__(self) -> bool:
        return not self.is_away and len(self) > 0


class Workers:
    """Takes a test client's worker away, brings it back, and replaces its leader."""

    def __init__(self, scheduler: LocalScheduler) -> None:
        self.are_away = False
        self._scheduler = scheduler
        self._directory: Any = scheduler.machine.election._context.workers

    def stop_the_clock(self) -> None:
        """Let time pass only by `advance`, and not while the client waits for a run."""
        self._scheduler.wait = lambda *_: None  # type: ignore[method-assign]

    def leave(self, is_noticed: bool = False) -> None:
        """Let the worker take no turns. If that `is_noticed`, the leader has no worker at all, for steps either."""
        self._set_away(True)
        if is_noticed:
            self._directory.reachable = self._directory.there = {}
            self._scheduler.close()

    def come_back(self) -> None:
        """Let the worker do all that has piled up."""
        self._directory.reachable = self._directory.there = WORKERS
        self._set_away(False)
        self._scheduler.settle()

    def change_leader(self) -> None:
        """Load the ledger again from its stored rows, as a new leader does. The worker forgets its replays."""
        self._scheduler.crash()
        self._set_away(self.are_away)
        self._scheduler.settle()

    def deliver(self, run: str, name: str, value: str) -> None:
        """Send a signal, or a request if its name ends in `?`, and wait for no answer. Raises BadRequest."""
        kind = AskFlow if name.endswith("?") else Signal
        self._scheduler.ledger.answer(kind(run, name, value, id=value))
        self._scheduler.ledger.table.effects.append(Acknowledge())  # so that it is committed now
        self._scheduler.settle()

    def _set_away(self, are_away: bool) -> None:
        self.are_away = are_away
        turns = self._scheduler._turns = _Turns(self._scheduler._turns)
        turns.is_away = are_away
        self._scheduler.crashes = lambda turn: are_away  # so that no turn travels with a step either
