"""The handoff of a request to the worker of its next operator, which must acknowledge it.

A worker that refuses for now, can't be reached or does not reply in time is replaced: the scheduler names another one
(`reassign`). Without a scheduler, the request goes to another worker of its chain, and finally to this one. The
scheduler is then told who has it (`adopt`), since it may have named a worker after the sender stopped waiting.

Only a scheduler can replace a worker that may have begun the step.
"""

from __future__ import annotations

from msgspec.structs import replace

from dida import errors
from dida.errors import BadRequest, DidaError, Unreachable
from dida.protocols.wire.chains import (
    MAX_REPORT_AGE_SECONDS,
    RECOVERY_DELAY,
    TRANSIENT,
    Adopt,
    Execute,
    Reassign,
    why_not,
)
from dida.protocols.wire.grammar import epoch_in
from dida.protocols.wire.messages import Error, Ok, Reply
from dida.worker.core.effects import Ask, Offer, Pause, Report, Work
from dida.worker.core.state import WorkerState

ASK_TIMEOUT = 2.0
"""Time-out for a scheduler to name another worker, in seconds."""
RETRY_PAUSE_SECONDS = 0.2
"""Pause before the workers that refused are asked again, in seconds."""


class NotHandedOn(Exception):
    """No worker has accepted the request."""


class Handoff:
    """Passes one request to the worker of its next step, and tries other workers if that one does not accept it."""

    def __init__(self, worker: WorkerState, request: Execute) -> None:
        self._worker = worker
        self._request = request
        self._ends = worker.now() + request.left
        self._avoid: list[str] = []
        self._sure = True
        """True while no worker can have begun the step in this epoch."""
        self._scheduler_answers = False

    def send(self, elsewhere: bool = False) -> Work[None]:
        """Offer the request to workers until one accepts it, or a newer execution replaces it.

        Raises NotHandedOn after a permanent refusal, or at the run's deadline. Pass `elsewhere` if the step was
        assigned to this worker, but needs something that this worker lacks.

        If this worker is stopping and the scheduler is reachable, it gives up once all workers have refused. The
        scheduler knows what was executed, and sends the next step itself after this worker has exited.
        """
        worker = self._worker
        if elsewhere:
            yield Pause(worker.timing.lacking_pause)
            self._avoid.append(worker.id)
        while not self._avoid or (yield from self._choose_another()):
            request, sent = self._request, worker.now()
            reply = yield from self._offer()
            if isinstance(reply, Ok):
                worker.counts["handed_elsewhere"] += bool(self._avoid)
                if self._avoid or request.ask:
                    late = RECOVERY_DELAY if "ended" in reply.object else 0.0  # then nobody is known to have the run
                    late += round(worker.now() - sent, 3)  # this process may have paused before reading it
                    yield Report(Adopt(request=request, late=min(late, MAX_REPORT_AGE_SECONDS)), request)
                return
            if isinstance(reply, DidaError):
                self._sure &= isinstance(reply, Unreachable)  # else it may have arrived
                refusal, why = reply.code, " ".join(reply.words)
            else:
                refusal, why = (reply.code, why_not(reply)) if isinstance(reply, Error) else ("", "refused")
            if refusal == errors.SUPERSEDED:
                return
            if refusal not in TRANSIENT or worker.now() >= self._ends:
                raise NotHandedOn(f"{request.assignment.worker}: {why}")
            if request.assignment.worker in self._avoid:  # all were asked
                if worker.leaving and self._scheduler_answers:
                    return
                self._avoid.clear()
                yield Pause(RETRY_PAUSE_SECONDS)
            self._avoid.append(request.assignment.worker)

    def _offer(self) -> Work[Reply | DidaError]:
        whole = self._request if self._sure else replace(self._request, repeated=True)
        short = whole if self._avoid else self._worker.deltas.shorten(whole, self._worker.id)
        try:
            reply: Reply = yield Offer(whole.assignment, short)
            if short is not whole and isinstance(reply, Error) and reply.code == errors.BAD_REQUEST:
                reply = yield Offer(whole.assignment, whole)
        except DidaError as problem:
            return problem
        return reply

    def _choose_another(self) -> Work[bool]:
        """Choose the next worker to try, by asking the scheduler if possible.

        Return False if a newer execution has replaced this one.
        """
        request = replace(self._request, left=max(0.0, self._ends - self._worker.now()))
        run, position, avoid = request.meta.run, request.next, tuple(self._avoid[-100:])
        ask = Reassign(
            run=run, position=position, round=request.round, avoid=avoid, epoch=request.epoch, sure=self._sure
        )
        try:
            reply = yield Ask(ask, ASK_TIMEOUT)
            if isinstance(reply, Error) and reply.code == errors.NO_SUCH_RUN:
                yield Ask(Adopt(request=request), ASK_TIMEOUT)
                reply = yield Ask(ask, ASK_TIMEOUT)
        except DidaError:
            reply = None
        self._scheduler_answers = reply is not None
        if isinstance(reply, Error) and reply.code == errors.SUPERSEDED:
            return False
        self._request = _with_assigned_worker(request, reply) or self._reassign_within_chain(request)
        self._sure |= self._request.epoch != request.epoch
        return True

    def _reassign_within_chain(self, request: Execute) -> Execute:
        """Choose the step's worker without a scheduler: another worker of the chain, or else this worker.

        If the last worker that was tried may have begun the step, return the request unchanged. That worker is then
        only asked whether it has the step.

        Choosing another worker would be unsafe in that case. With the same epoch, both executions could take effect.
        With a new epoch that the scheduler does not know, the scheduler could accept the older execution's outcome.
        """
        if not self._sure:
            return request
        attempt = request.assignment.attempt + 1
        wanted = request.assignment.operator
        for step in sorted(
            request.chain, key=lambda step: step.operator != wanted
        ):  # those that have it for certain first
            if step.worker not in self._avoid and step.worker != self._worker.id:
                return request.with_step(worker=step.worker, host=step.host, port=step.port, attempt=attempt)
        return request.with_step(worker=self._worker.id, attempt=attempt)


def _with_assigned_worker(request: Execute, reply: Reply | None) -> Execute | None:
    """Return the request with the worker and epoch from the scheduler's reply, or None if the reply names none."""
    if not isinstance(reply, Ok):
        return None
    try:
        worker, host, port, attempt = reply.words
        epoch = epoch_in(reply.object)
        request = replace(request, epoch=epoch, ask=request.ask or epoch != request.epoch)
        return request.with_step(worker=worker, host=host, port=int(port), attempt=int(attempt))
    except (ValueError, BadRequest):
        return None
