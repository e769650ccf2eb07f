"""Prevents delays inside DIDA from failing or repeating the step of a durable run.

A new execution supersedes the old one, which makes a Celery task that has begun fail. So while a plain run in doubt is
simply sent again, a durable step's worker is first asked whether it has the step. That worker also enforces the step's
default deadline. The scheduler's copy of the deadline matters only if the worker never reports.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dida import errors
from dida.errors import DidaError
from dida.protocols.wire.chains import HOP_TIMEOUT, RECOVERY_DELAY, Execute
from dida.protocols.wire.messages import Ok, Reply
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import AskWorker, Wait
from dida.scheduler.core.tasks import Work
from dida.scheduler.executions import epochs
from dida.scheduler.executions.execution_record import ExecutionRecord

MAX_ASKS = 24
"""The most times that a slow worker is asked whether it has a step. Each try waits up to `HOP_TIMEOUT`.

The dispatcher keeps asking beyond this if the worker has gone silent and no other worker can execute the step.
"""
OUTCOME_GRACE_SECONDS = 30.0
"""How many seconds a live worker gets to report a step's outcome.

The period begins when the step is known to have ended, or passes its deadline.
"""


def has_timed_out(reply: Reply | DidaError) -> bool:
    """Return True if a request got no reply in time, although its connection is intact."""
    return isinstance(reply, DidaError) and reply.code == errors.TIMED_OUT


class Patience:
    """Keeps durable steps from being repeated or timed out just because DIDA itself is slow.

    It asks a worker about a step before the step is sent again, and pauses default deadlines during such delays.

    `request` returns the request for a run's current execution. `is_verifying` returns True while a run's reported
    outcome is being checked against the storage.
    """

    def __init__(
        self,
        context: Context,
        request: Callable[[ExecutionRecord], Execute],
        is_verifying: Callable[[ExecutionRecord], bool],
    ) -> None:
        self._context = context
        self._executions = context.executions
        self._workers = context.workers
        self._request = request
        self._is_verifying = is_verifying
        self._asking: set[ExecutionRecord] = set()
        self._ticked = context.now()

    # --- repetition -----------------------------------------------------------------------------

    def is_spared(self, run: ExecutionRecord) -> bool:
        """Return True if a durable step must not count as lost yet, although its worker is unreachable.

        That is so while its worker may still be connecting, or its outcome is being verified.
        """
        if run.durable_step is None:
            return False
        is_connecting = not self._workers.all_reported and run.active_worker not in self._workers.lost_at
        return is_connecting or self._is_verifying(run)

    def resolve_doubts(self, now: float) -> None:
        """Ask workers whether they have received the durable steps whose delivery is uncertain.

        A worker that is not available is not asked.
        """
        lost_at, there = self._workers.lost_at, self._workers.there
        for run in list(self._executions.of_jobs.values()):
            if run.state != GOING_ON or run.redispatch_reason or (step := run.current) is None:
                continue
            loss, doubt = run.doubtful_since(lost_at), self._executions.doubts.get(run.id)
            if loss is not None and now < loss + RECOVERY_DELAY:
                loss = None  # a step that was lost with its worker must be counted as that first
            if loss is None and (doubt is None or now < doubt[1] + RECOVERY_DELAY):
                continue
            if step.worker in there and self._workers.has(step):
                self._executions.doubts.pop(run.id, None)
                run.handled_loss_at = loss or run.handled_loss_at
                if run not in self._asking:
                    self._context.tasks.start(self._ask(run))
            elif doubt is not None and self.is_spared(run):
                self._executions.await_confirmation(run, doubt[0], now)

    def _ask(self, run: ExecutionRecord) -> Work[None]:
        """Ask a worker whether it has received a step.

        The step is sent again, unless the worker confirms that it has the step or reports the step's outcome.
        """
        question = replace(self._request(run), repeated=True, ask=False)
        worker = question.assignment.worker

        def is_open() -> bool:
            is_same = run.epoch == question.epoch and run.active_worker == worker
            return run.state == GOING_ON and is_same and not run.redispatch_reason

        self._asking.add(run)
        for _ in range(MAX_ASKS):
            reply = yield AskWorker(worker, question, HOP_TIMEOUT)
            if not (has_timed_out(reply) and is_open() and worker in self._workers.there):
                break
        has_ended = isinstance(reply, Ok) and "ended" in reply.object
        for _ in range(round(OUTCOME_GRACE_SECONDS / RECOVERY_DELAY) if has_ended else 0):
            if is_open():  # its outcome is on the way, unless the worker has passed the step on
                yield Wait(seconds=RECOVERY_DELAY)
        self._asking.remove(run)
        if is_open() and (has_ended or not isinstance(reply, Ok)):
            if self._is_verifying(run):
                self._executions.await_confirmation(run, question.next, self._context.now())
            else:
                epochs.start_new_epoch(self._executions, run)
                run.redispatch_reason = "no worker confirmed that it has the step"

    # --- deadlines ------------------------------------------------------------------------------

    def on_stall(self, seconds: float) -> None:
        """Extend the default deadlines of all open runs by the `seconds` for which this scheduler was stalled."""
        for run in self._executions.open:
            _extend_deadlines(run, seconds)
        self._ticked += seconds

    def hold_deadlines(self, now: float, is_leading: bool) -> None:
        """Pause the default deadlines of the durable steps that are delayed by DIDA itself.

        Each such deadline is extended by the time since the last call.

        In addition, a step that reaches its default deadline on a live worker gets `OUTCOME_GRACE_SECONDS` more, once.
        """
        seconds, self._ticked = max(0.0, now - self._ticked), now
        is_absent = not (is_leading and self._workers.all_reported)
        for run in self._executions.of_jobs.values():
            if is_absent or (not run.sealed and self._is_verifying(run)) or (self._asking and run in self._asking):
                _extend_deadlines(run, seconds)
            if now >= run.ends and run.flexible and not run.is_overdue and run.active_worker in self._workers.there:
                run.ends, run.is_overdue = run.ends + OUTCOME_GRACE_SECONDS, True


def _extend_deadlines(run: ExecutionRecord, seconds: float) -> None:
    if run.flexible:
        run.ends += seconds
    if run.unassigned and run.durable_step:  # it has that much longer for a worker with its operator to appear
        run.started += seconds
