"""Asks workers to run the next stretch (*turn*) of each workflow's code (`dida.scheduler.ledger.replay.turns`)."""

from __future__ import annotations

from dida import errors
from dida.errors import DidaError, Unavailable, Unreachable
from dida.protocols.wire.flows import Turn, Turned
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.messages import Error, No, Ok
from dida.protocols.wire.reasons import WaitKind
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import AskWorker
from dida.scheduler.core.election import Election
from dida.scheduler.core.stopping_workers import StoppingWorkers
from dida.scheduler.core.tasks import Work
from dida.scheduler.ledger.ledger import Ledger


class TurnSender:
    """Asks workers to advance workflows while this scheduler leads, and passes the replies to the ledger.

    Each request is a *turn*. When one ends, the coroutines that wait for the key `("turn", run)` are resumed.
    """

    def __init__(self, context: Context, election: Election, stopping: StoppingWorkers) -> None:
        self._stopping = stopping
        self._context = context
        self._election = election

    def send(self) -> bool:
        """Ask workers to advance the workflows that are ready, and return True if any request was sent.

        The ledger limits how many requests may be in flight. The ledger's commit loop is woken when a reply arrives.
        One commit can thus hold both a workflow's new events and the commands that it issued in response.
        """
        ledger = self._election.state.ledger
        if ledger is None or not ledger.jobs.flows.runnable or self._election.state.earlier_lease:
            return False
        due = list(ledger.turns.due(self._context.workers.reachable, self._stopping.last_resorts))
        for worker, turn in due:
            self._context.tasks.start(self._send_turn(ledger, worker, turn))
        return bool(due)

    def _send_turn(self, ledger: Ledger, worker: str, turn: Turn) -> Work[None]:
        reply = yield AskWorker(worker, turn, turn.deadline)
        try:
            turned = structure(reply.object, Turned) if isinstance(reply, Ok) else None
        except DidaError as problem:
            turned, reply = None, problem
        if isinstance(reply, Ok | No):
            self._election.guarded(ledger.turns.on_reply, turn, turned)
        elif reply.code in (errors.UNAVAILABLE, errors.TIMED_OUT):
            died = isinstance(reply, Unavailable) and not isinstance(reply, Unreachable)
            ledger.turns.on_lost(turn, died, " ".join(reply.words) if isinstance(reply, Error) else "")
            if reply.object.get("wait") == WaitKind.IMPORT:
                ledger.turns.on_unloaded(turn.run)
        else:
            ledger.turns.on_reply(turn, Turned(problem=f"could not be run ({reply.code}: {' '.join(reply.words)})"))
        self._context.tasks.notify(("turn", turn.run))
        self._context.tasks.notify(("answers", turn.run))  # it may have rejected a request
        self.send()
        self._election.hurry()
