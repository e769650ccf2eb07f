"""Asks the steps of cancelled runs to stop, while the leader still waits for their outcomes.

It waits for any step that a compensation could race with. After the failure of another branch of its flow, it also
waits for a step that is running in a thread, which cannot be stopped anyway. Its result then spares a retry the work.
"""

from __future__ import annotations

from collections.abc import Callable

from dida.protocols.wire.chains import HOP_TIMEOUT, NOT_IN_THREAD, CancelStep
from dida.protocols.wire.messages import Ok
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import AskWorker, TellWorkers
from dida.scheduler.core.election import Election
from dida.scheduler.core.tasks import Work
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.store.rows import Job


class GentleStops:
    """The gentle cancellations of one leader's term. `on_ended` gets each step that is no longer waited for."""

    def __init__(
        self,
        context: Context,
        election: Election,
        ledger: Ledger,
        steps: StepExecutions,
        on_ended: Callable[[ExecutionRecord], None],
    ) -> None:
        self._context = context
        self._election = election
        self._ledger = ledger
        self._steps = steps
        self._on_ended = on_ended
        self._asking: set[ExecutionRecord] = set()

    def ask(self, step: ExecutionRecord) -> None:
        """Ask the step of a cancelled run to stop."""
        if (job := self._steps.job_of(step)) is None:
            return
        if not self._is_only_finishing(job):
            whole = bool(job.finish_by) and not job.undo  # an `undo` must also take back a partial result
            self._context.tasks.perform(TellWorkers(CancelStep(step.id, gently=True, whole=whole)))
        elif _has_worker(step) and step not in self._asking:
            self._asking.add(step)
            self._context.tasks.start(self._let_thread_finish(step))

    def tick(self) -> None:
        """Ask again, since a step may have moved, and give up on threads. Call this once all workers have reported."""
        for step in list(self._context.executions.of_jobs.values()):
            job = self._steps.job_of(step)
            if job is None or not job.cancelling:
                continue
            if self._is_only_finishing(job) and (self.has_timed_out(step) or not _has_worker(step)):
                self._abandon(step)
            else:
                self.ask(step)

    def has_timed_out(self, step: ExecutionRecord) -> bool:
        """Return True if a step's thread was allowed to finish, and has used up the time for that."""
        job = self._steps.job_of(step)
        return job is not None and 0 < job.finish_by <= self._ledger.environment.wall()

    def _is_only_finishing(self, job: Job) -> bool:
        return bool(job.finish_by) and not self._ledger.jobs.cancellation.may_race_compensation(job)

    def _let_thread_finish(self, step: ExecutionRecord) -> Work[None]:
        reply = yield AskWorker(step.chain[0].worker, CancelStep(step.id, gently=True, whole=True), HOP_TIMEOUT)
        self._asking.remove(step)
        if isinstance(reply, Ok) and reply.object.get(NOT_IN_THREAD) and self._election.state.ledger is self._ledger:
            self._abandon(step)

    def _abandon(self, step: ExecutionRecord) -> None:
        if self._context.executions.of_jobs.get(step.id) is step and (ended := self._steps.interrupt(step.id)):
            self._on_ended(ended)


def _has_worker(step: ExecutionRecord) -> bool:
    return not (step.unassigned or step.redispatch_reason)
