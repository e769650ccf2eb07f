"""The scheduler's table of executions, with the bookkeeping that every change of a run needs.

The scheduling policy counts each unconfirmed step of an open run in its worker's load, and the first of them as
executing. The rules that change runs are functions over this table: `placement`, `reported`, `epochs`, `adoption`,
`recovery` and `endings`. They do no I/O, and `now` is in seconds.
"""

from __future__ import annotations

from dida.base.metrics import LONG_BUCKET_BOUNDS, Durations
from dida.protocols.wire.chains import RECOVERY_DELAY
from dida.protocols.wire.records import Assignment
from dida.protocols.wire.runs import DONE, FAILED, GOING_ON
from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.changes import ChangedRuns
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.losses import ReportedLosses
from dida.scheduler.executions.outcome_counts import OutcomeCounts
from dida.scheduler.executions.pools import Pools
from dida.scheduler.executions.retry_places import RetryPlaces
from dida.scheduler.executions.run_index import MAX_BYTES, MAX_SCANNED_PER_PAGE, RunIndex
from dida.scheduler.executions.scheduling import LeastActive


class Executions(RunIndex):
    """The scheduler's table of executions.

    `suffix` is the scheduler's initial id (`incarnation`). That id is appended to the id of each plain run that the
    client has not named, so that scheduler processes never generate the same run id.
    """

    def __init__(
        self,
        policy: LeastActive,
        suffix: str,
        deadline: float = 120.0,
        keep: int = 10_000,
        max_bytes: int = MAX_BYTES,
        max_looked: int = MAX_SCANNED_PER_PAGE,
    ) -> None:
        super().__init__(suffix, keep, max_bytes, max_looked)
        self.policy = policy
        self.deadline = deadline
        self.started = self.done = self.failed = 0
        self.outcomes = OutcomeCounts()
        self.durations = {phase: Durations(LONG_BUCKET_BOUNDS) for phase in (DONE, FAILED, "cancelled")}
        self.provisional: set[ExecutionRecord] = set()
        """Failed runs that may turn out to be done, and so are not counted yet."""
        self.adopted = 0
        """How many runs were taken over from other incarnations of the scheduler."""
        self.reassigned = 0
        """How many times `placement.reassign` has assigned a step anew, as after its worker was lost."""
        self.began = float("-inf")
        """When this scheduler started or last became the leader. It may not know of earlier worker losses."""
        self.last_plain_end = float("-inf")
        self.doubts: dict[str, tuple[int, float]] = {}
        """The steps that may not have reached their worker, as (position, start of the wait) by run id.

        This follows an adoption, a rewind, or a hand-off that a worker was to make. See `await_confirmation`.
        """
        self.changed = ChangedRuns()
        self.catalog = Catalog()
        self.pools = Pools(self.catalog)
        self.losses = ReportedLosses()
        self.retry_places = RetryPlaces()

    def add(self, run: ExecutionRecord) -> None:
        """Add an unfinished run to the table. Its steps must already be assigned to workers."""
        self._all[run.id] = self._going_on[run.id] = run
        if run.durable_step:
            self.of_jobs[run.id] = run
        self.ids.keep(run)
        self.note_change(run)
        self._make_room()

    def note_change(self, run: ExecutionRecord, step: Assignment | None = None) -> None:
        """Note that a run has changed, and count its current step in the load of that step's worker.

        If `step` is given, it is counted instead of the current step.
        """
        self.changed.note(run.durable_step.run if run.durable_step else run.id)
        step = step or (run.current if run.state == GOING_ON else None)
        worker = step.worker if step is not None else ""
        if self.catalog.declared.has_pools:
            self.pools.note(run, step)
        if worker != run.active_worker:
            self.policy.on_moved(run.active_worker, worker)
            run.active_worker = worker

    def confirm(self, run: ExecutionRecord, position: int) -> None:
        """Mark the step at `position` as executed."""
        if position not in run.confirmed:
            run.confirmed[position] = run.round
            self.policy.on_confirm(run.chain[position].worker)

    def reopen_from(self, run: ExecutionRecord, position: int) -> None:
        """Mark the steps from `position` on as not executed."""
        for each in run.chain[position:]:
            if run.reopen(each.position):
                self.policy.on_move(each.worker)
        self.note_change(run)

    def go_back(self, run: ExecutionRecord, position: int, round: int) -> None:
        """Rewind a run after storage updates were lost, and set its `round`.

        The steps from `position` on that were executed in an earlier round are marked as not executed.
        """
        run.round = round
        for each in run.chain[position:]:
            if run.confirmed.get(each.position, round) < round:
                run.reopen(each.position)
                self.policy.on_move(each.worker)
        self.note_change(run)

    def end(self, run: ExecutionRecord, state: str, now: float, ago: float) -> ExecutionRecord:
        """End a run with the final `state`, which it reached `ago` seconds ago."""
        now = max(now - ago, run.started)
        for each in run.chain:
            if each.position not in run.confirmed:
                self.policy.on_confirm(each.worker)
        if run.durable_step is None:
            self.last_plain_end = max(self.last_plain_end, now)
        run.state = state
        run.unassigned = False
        run.carried.clear()
        self.note_change(run)
        run.ms = round((now - run.started) * 1000, 3)
        self._retire(run)
        return run

    def count(self, run: ExecutionRecord) -> ExecutionRecord:
        """Add a plain run that has ended to the metrics."""
        if run.durable_step is None:
            self.done += run.state == DONE
            self.failed += run.state == FAILED
            outcome = "cancelled" if run.cancelled and run.state == FAILED else run.state
            self.outcomes.add("expected" if run.failure.expected else outcome, run.chain[0].operator, is_outermost=True)
            self.durations[outcome].add(run.ms / 1000)
        return run

    def await_confirmation(self, run: ExecutionRecord, position: int, now: float) -> None:
        """Start waiting for a worker to confirm that it has the step at `position`.

        The step may have been lost on its way. Without a confirmation, it is sent again after `RECOVERY_DELAY`
        (`recovery.doubtful_runs`). Before a durable step is resent, an available worker is asked whether it has the
        step (`dida.scheduler.core.patience`).
        """
        self.doubts[run.id] = (position, now)

    def confirm_arrival(self, run: ExecutionRecord, position: int) -> None:
        """Stop waiting for confirmation that the step at `position`, or an earlier one, has reached its worker."""
        if self.doubts and position >= self.doubts.get(run.id, (0, 0.0))[0]:
            self.doubts.pop(run.id, None)

    def is_fresh(self, late: float, now: float) -> bool:
        """Return True if a worker's report, `late` seconds old, is recent enough to show that it has the step.

        The report must be younger than `RECOVERY_DELAY`. It must also be from after this scheduler started or became
        the leader (`began`). Any later loss of the worker has then been noticed, but this method does not check for
        one.
        """
        return late < RECOVERY_DELAY and late <= now - self.began

    def abandon(self, run: ExecutionRecord, now: float) -> None:
        """Forget an open run that another scheduler continues."""
        self.remove(self.end(run, FAILED, now, 0.0))

    @property
    def to_redispatch(self) -> list[ExecutionRecord]:
        """The runs whose current step must be sent to its worker."""
        return [run for run in self._going_on.values() if run.redispatch_reason]
