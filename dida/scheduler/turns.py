"""Carries the turns of flows (`dida.ledger.turns`) to the workers."""

from __future__ import annotations

from functools import partial

from dida import errors
from dida.errors import DidaError, Unavailable, Unreachable
from dida.ledger.ledger import Ledger
from dida.protocols.deadlines import Deadlines
from dida.scheduler.election import Election
from dida.scheduler.waiting import WaitingRoom
from dida.scheduler.workers import Workers
from dida.wire.flows import Turn, Turned
from dida.wire.grammar import structure
from dida.wire.messages import Error, No, Ok, Reply

MAX_WAITING = 10_000


class TurnSender:
    """Sends the due turns of whichever ledger this scheduler leads."""

    def __init__(self, deadlines: Deadlines, election: Election, workers: Workers) -> None:
        self.waiting = WaitingRoom(deadlines, MAX_WAITING, "too many signals are waiting for their flows")
        """For the end of a turn, by run."""
        self._election = election
        self._workers = workers

    def send(self) -> bool:
        """Return True if a turn was sent. Its reply wakes the ledger, so its events and commands can share a batch."""
        ledger = self._election.state.ledger
        if ledger is None or not ledger.jobs.flows.runnable:
            return False
        due = list(ledger.turns.due(self._workers.reachable))
        for worker, turn in due:
            self._workers[worker].link.send(turn, turn.deadline, partial(self._answered, ledger, turn))
        return bool(due)

    def _answered(self, ledger: Ledger, turn: Turn, reply: Reply | DidaError) -> None:
        try:
            turned = structure(reply.object, Turned) if isinstance(reply, Ok) else None
        except DidaError as problem:
            turned, reply = None, problem
        if isinstance(reply, Ok | No):
            self._election.guarded(ledger.turns.on_reply, turn, turned)
        elif reply.code in (errors.UNAVAILABLE, errors.TIMED_OUT):
            died = isinstance(reply, Unavailable) and not isinstance(reply, Unreachable)
            ledger.turns.on_lost(turn, died, " ".join(reply.words) if isinstance(reply, Error) else "")
        else:
            ledger.turns.on_reply(turn, Turned(problem=f"could not be run ({reply.code}: {' '.join(reply.words)})"))
        self.waiting.call(turn.run)
        self.send()
        self._election.wake()
