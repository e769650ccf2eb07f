"""Checks a reported outcome against the storage if another scheduler may also have continued the run.

A scheduler knows the epochs that it has issued. But a run that it has adopted, or that a client has started again, may
have a higher epoch somewhere, on a worker that is only paused. So before such an outcome is accepted, the run is fenced
to an epoch above all others, and its stored updates are compared with those of the outcome.
"""

from __future__ import annotations

from collections.abc import Callable

from dida import errors
from dida.errors import DidaError, Unavailable
from dida.protocols.wire.chains import Ended, Failed
from dida.protocols.wire.grammar import epoch_in
from dida.protocols.wire.journal import borne_out
from dida.protocols.wire.messages import DEFAULT_DEADLINE, Epoch, Fenced, Ok
from dida.protocols.wire.options import MAX_DEADLINE
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.core.context import Context
from dida.scheduler.core.effects import FenceRun, Wait
from dida.scheduler.core.tasks import Work
from dida.scheduler.executions import epochs
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.reported import on_outcome
from dida.scheduler.ledger.leading.leadership import POLL_SECONDS, TRANSIENT_ERRORS

SUPERSEDED = Ok(("superseded",))
"""The reply to a worker whose reported outcome is ignored, as when a later execution has superseded it."""
STALE_FENCE_SECONDS = 1.0
"""A reply to `FenceRun` that takes this many seconds may be out of date, so the request is repeated."""
MAX_FENCES = 3
"""The most times that a `FenceRun` request is sent if its replies keep arriving late.

After the last attempt, the late reply is used: the storage is assumed to be merely slow.
"""


class Verifier:
    """Accepts the outcomes that workers report.

    If a later execution may have superseded an outcome, it is first checked against the storage.

    `on_ended` is called with each run whose outcome is accepted. `drop` forgets a non-durable run.
    """

    def __init__(
        self,
        context: Context,
        on_ended: Callable[[ExecutionRecord | None], None],
        drop: Callable[[ExecutionRecord], None],
    ) -> None:
        self._drop = drop
        self._context = context
        self._executions = context.executions
        self._on_ended = on_ended
        self._verifying: set[str] = set()

    def on_outcome(self, report: Ended | Failed) -> Ok | Work[Ok]:
        """Handle a worker's report of an outcome, verifying it first if it may be superseded. Raises no-such-run."""
        run = self._executions.reported(report.run)
        return self._verify(run, report) if self._is_doubtful(run, report) else self._take(report, report.epoch)

    def is_verifying(self, run: ExecutionRecord) -> bool:
        """Return True while a reported outcome of the run is being checked against the storage."""
        return run.id in self._verifying

    def _is_doubtful(self, run: ExecutionRecord, report: Ended | Failed) -> bool:
        return not run.sealed and run.state == GOING_ON and report.epoch >= run.epoch

    def _take(self, report: Ended | Failed, epoch: Epoch) -> Ok:
        self._on_ended(run := on_outcome(self._executions, report, epoch, self._context.now()))
        return Ok() if run is not None else SUPERSEDED

    def _is_outlived(self, run: ExecutionRecord, report: Ended | Failed, last: int) -> bool:
        """Return True if another scheduler has executed a non-durable run again, and has already finished it.

        That scheduler has also let the storage discard the run's journal (the recorded results of its storage calls).
        `last` is the number of the run's latest execution, according to the storage.
        """
        return (
            run.durable_step is None
            and report.epoch.number % epochs.SEAL_EPOCH_OFFSET < last % epochs.SEAL_EPOCH_OFFSET
        )

    def _fence(self, run: ExecutionRecord, sealed: Epoch) -> Work[list[Fenced] | DidaError]:
        """Make the storage reject a run's updates from executions before the epoch `sealed`.

        Return the groups' replies, or the error.

        A late reply may be stale: this process may have been paused while another scheduler took over the run. The
        request is then repeated, up to `MAX_FENCES` attempts in all.
        """
        now = self._context.now
        seconds = min(run.ends - now(), MAX_DEADLINE)
        for _ in range(MAX_FENCES):
            asked = now()
            groups: list[Fenced] | DidaError = yield FenceRun(run.id, sealed, seconds)
            if now() - asked < STALE_FENCE_SECONDS or not isinstance(groups, list):
                break
        return groups

    def _fence_through_outages(self, run: ExecutionRecord, sealed: Epoch) -> Work[list[Fenced] | DidaError]:
        """Make the storage reject updates from a run's earlier executions, as `_fence` does.

        For a durable step, transient storage errors are retried until the step ends. Giving up would lose the step's
        outcome, because a worker does not resend a refused report.
        """
        while True:
            groups = yield from self._fence(run, sealed)
            if not (run.durable_step and run.state == GOING_ON and _is_transient(groups)):
                return groups
            yield Wait(seconds=POLL_SECONDS)

    def _verify(self, run: ExecutionRecord, report: Ended | Failed) -> Work[Ok]:
        while run.id in self._verifying:
            if not (yield Wait(("verified", run.id), DEFAULT_DEADLINE if run.durable_step else None)):
                raise Unavailable("the storage is slow")  # its worker has sent the report again by now
        if not self._is_doubtful(run, report):
            return self._take(report, report.epoch)
        self._verifying.add(run.id)
        sealed, now = epochs.seal(self._executions, run, report.epoch), self._context.now
        groups = None if self._context.storage.unknown else (yield from self._fence_through_outages(run, sealed))
        try:
            if isinstance(groups, DidaError) and groups.code == errors.SUPERSEDED:
                epochs.on_superseded(self._executions, run.id, epoch_in(groups.object), now())
                return SUPERSEDED
            # The term may have ended: the worker keeps it for the next one.
            if run.durable_step and _is_transient(groups):
                return Ok()
            if isinstance(groups, DidaError) and groups.code != errors.SESSION_EXPIRED:
                raise groups
            if isinstance(groups, DidaError) and self._is_outlived(run, report, groups.object.get("last", 0)):
                self._drop(run)
                if not run.adopted:  # no worker has reported its true outcome, and its client must stop asking
                    self._executions.ids.forget(run.id, journalled=True)
                return SUPERSEDED
            good = not isinstance(groups, list) or borne_out(report.mark, groups)
            epochs.on_sealed(self._executions, run, sealed, now(), good)
            reply = self._take(report, sealed) if good else SUPERSEDED
            if reply is SUPERSEDED and run.epoch == sealed:  # the seal has fenced the execution that took its place
                epochs.on_sealed(self._executions, run, sealed, now(), borne_out=False)
            return reply
        finally:
            self._verifying.remove(run.id)
            self._context.tasks.notify(("verified", run.id))


def _is_transient(groups: list[Fenced] | DidaError | None) -> bool:
    return isinstance(groups, DidaError) and groups.code in TRANSIENT_ERRORS
