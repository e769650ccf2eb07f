"""Keeps an interrupted step's run open until the step's code has stopped, if the run counts against a limit.

The run thus keeps its slot and its keys. Nothing is stored for this: a new leader interrupts the step again, and asks
every worker. `dida.worker.server.lingering` is the workers' side.
"""

from __future__ import annotations

from dida import errors
from dida.protocols.wire.chains import HOP_TIMEOUT, MAX_LINGER_SECONDS, STILL_RUNNING, CancelStep
from dida.protocols.wire.messages import FIRST, Ok
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import AskWorker, Wait
from dida.scheduler.core.election import Election
from dida.scheduler.core.tasks import Work
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.leading.leadership import POLL_SECONDS
from dida.scheduler.ledger.ledger import Ledger


def may_linger(step: ExecutionRecord) -> bool:
    """Return True if an unsuccessful step counts against a limit, and its code may still be running.

    A worker reports a failed attempt at such a step only once the code has stopped.
    """
    is_reported = bool(step.failure.attempt) or step.postponement is not None
    return step.durable_step is not None and step.durable_step.exclusive and not is_reported


def only_worker(step: ExecutionRecord) -> str | None:
    """Return the only worker that can have executed a step, "" if none can have, or None if that is unknown."""
    is_only_execution = step.sealed and step.epoch == FIRST and not step.adopted
    return step.chain[0].worker if is_only_execution else None


class LingeringSteps:
    """Waits for the code of interrupted steps to stop, during the term of one ledger."""

    def __init__(self, context: Context, election: Election, ledger: Ledger) -> None:
        self.needs_every_worker = False
        """True once a step has been interrupted that any worker may have, such as one of the previous leader."""
        self.is_introduced = False
        """True once this leader has announced itself. Until then, it may not know of all the workers."""
        self._context = context
        self._election = election
        self._ledger = ledger

    def wait(self, step: ExecutionRecord, worker: str | None) -> Work[None]:
        """Wait until a step's code has stopped on `worker`, or on every worker if that is None.

        The wait also ends with the term, and after `MAX_LINGER_SECONDS`. A worker that is cut off is not awaited.
        """
        workers = self._context.workers
        ends = self._context.now() + MAX_LINGER_SECONDS
        while worker is None and not (self.is_introduced and workers.all_reported) and self._may_wait(ends):
            yield Wait(seconds=POLL_SECONDS)

        suspects = sorted(workers.there) if worker is None else [worker]
        for suspect in suspects:
            while suspect in workers.there and self._may_wait(ends):
                if not (yield from self._may_be_running(step, suspect)):
                    break
                yield Wait(seconds=POLL_SECONDS)
        self._ledger.lingering.pop(step.id, None)

    def _may_wait(self, ends: float) -> bool:
        return self._election.state.ledger is self._ledger and self._context.now() < ends

    def _may_be_running(self, step: ExecutionRecord, worker: str) -> Work[bool]:
        reply = yield AskWorker(worker, CancelStep(step.id), HOP_TIMEOUT)
        if not isinstance(reply, Ok):
            return reply.code in (errors.UNAVAILABLE, errors.TIMED_OUT)
        if not reply.object.get(STILL_RUNNING):
            return False
        if self._ledger.lingering.get(step.id) != worker:
            self._ledger.lingering[step.id] = worker
            self._context.executions.changed.note(step.public_id)
        return True
