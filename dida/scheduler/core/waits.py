"""The steps that are waiting for other runs, as their workers report them. Nothing here is stored.

`dida.scheduler.core.loans` resolves such waits, and `dida.scheduler.core.deadlocks` reports those that it cannot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from dida.protocols.wire.chains import Holding
from dida.protocols.wire.run_ids import own_run
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.store.rows import ENDED, Job

WAIT_EXPIRY_SECONDS = 10.0
"""The seconds without a report after which a wait counts as over. Workers report it several times a second."""
MAX_EXAMINED_RUNS = 32
"""The most runs that are examined at once to find out what a waiting step depends on.

The calls of workflows count too, and a workflow may have thousands.
"""

OpenRun = Job | ExecutionRecord
"""A durable run or a plain one."""


class Waits:
    """Tracks the steps that wait for other runs, and finds those runs. Each wait is in `ExecutionRecord.wait`."""

    def __init__(self, executions: Executions) -> None:
        self.executions = executions
        self.jobs: Jobs | None = None
        """The ledger's runs, while this scheduler leads."""
        self.waiters: dict[ExecutionRecord, float] = {}
        """The waiting steps, each with the time at which its wait was last reported."""

    def on_report(self, report: Holding, now: float) -> list[ExecutionRecord]:
        """Update the waits from a worker's report of its steps, and return the steps that are waiting."""
        found = []
        for id, _, _ in report.steps:
            run = self.executions.get(id)
            if run is None or run.active_worker != report.worker:
                continue
            run.wait = report.awaits.get(id)
            if run.wait is None:
                self.waiters.pop(run, None)
            else:
                self.waiters[run] = now
                found.append(run)
        return found

    def expire(self, now: float) -> None:
        """Forget the waits of steps that have ended, or that have not been reported for `WAIT_EXPIRY_SECONDS`."""
        for run, reported_at in list(self.waiters.items()):
            if not self.is_open(run) or now > reported_at + WAIT_EXPIRY_SECONDS:
                run.wait = None
                del self.waiters[run]

    def is_open(self, run: ExecutionRecord) -> bool:
        """Return True if a run has not ended, and this scheduler has not left it to another leader."""
        return run.state == GOING_ON and self.executions.get(run.id) is run

    def awaited_by(self, waiter: ExecutionRecord) -> list[OpenRun]:
        """Return the open runs for which a step is waiting.

        The step's own run is left out if the step only polls it, or waits for it with a timeout.
        """
        if waiter.wait is None:
            return []
        found = [run for run in map(self.find, waiter.wait.runs) if run is not None]
        return [run for run in found if not (waiter.wait.is_bounded and run.id == waiter.public_id)]

    def needed_by(self, waiter: ExecutionRecord) -> list[OpenRun]:
        """Return the runs for which a step is waiting, and their open calls, up to `MAX_EXAMINED_RUNS` in all."""
        return list(islice(self.with_calls(self.awaited_by(waiter)), MAX_EXAMINED_RUNS))

    def with_calls(self, runs: Iterable[OpenRun]) -> Iterator[OpenRun]:
        """Yield each run, followed by its open calls."""
        for run in runs:
            yield run
            if self.jobs is not None:
                yield from self.with_calls(self.jobs.families.children.get(run.id, ()))

    def find(self, name: str) -> OpenRun | None:
        """Return the open run with a given run id or framework task id, or None."""
        id = own_run(name)
        if (plain := self.executions.get(id)) and plain.state == GOING_ON:
            return plain
        if self.jobs is None:
            return None
        joined = self.jobs.retention.joined_by_row(id) or self.jobs.retention.joined_by_task(name)
        job = self.jobs.all.get(joined or id) or self.jobs.tasks.open_run(name)
        return job if job is not None and job.phase not in ENDED else None

    def execution_of(self, run: OpenRun) -> ExecutionRecord | None:
        """Return the record that tracks a run's current step, or None if that step has not been launched."""
        return run if isinstance(run, ExecutionRecord) else self.executions.of_jobs.get(run.execution_id)
