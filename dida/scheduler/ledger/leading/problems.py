"""Collects the problems for the leader's status, so that it does not look healthy while work is stuck or lost."""

from __future__ import annotations

from collections.abc import Iterable

from dida.errors import Unavailable, plain
from dida.functions.transactions import describe_conflicts
from dida.protocols.wire.status import SchedulerStatus
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.queue_load import QueueLoad
from dida.scheduler.ledger.store.rows import RUNNING

MAX_MISSING_WORKERS = 10
LATE_PERIODIC_TASK_SECONDS = 30.0
"""The seconds after which a periodic task that has not been sent is a problem."""
MIN_REPORTED_CONFLICTS = 20
"""The number of conflicts after which an atomic step is reported as a problem.

A conflict counts only if the step was first in the queue for the contended record.
"""


class _WorkerWait(str):
    """A problem message which only says that runs are waiting for a worker. No run fails because of it."""

    __slots__ = ()


def add_problems(status: SchedulerStatus, ledger: Ledger, steps: Iterable[ExecutionRecord]) -> None:
    """Add the ledger's problems to the leader's status, and set its `worker_waits` if there are any.

    `worker_waits` lists the problems that only say that runs are waiting for a worker. A client hides these while it
    knows that a worker is restarting.
    """
    if problems := problems_of(ledger, steps):
        status.problems += map(str, problems)
        status.worker_waits = [str(each) for each in problems if isinstance(each, _WorkerWait)]


def problems_of(ledger: Ledger, steps: Iterable[ExecutionRecord]) -> list[str]:
    """Return one line for each problem. `steps` are the durable steps that the leader has launched."""
    problems = [*ledger.schedules.blocked(), *ledger.results.problems(), *_missing_workers(ledger, steps)]
    problems += ledger.jobs.crowding.problems()
    problems += ledger.declarations.problems()
    problems += _unserved_queues(ledger)
    problems += _late_sendings(ledger)
    problems += ledger.outboxes.problems(ledger.environment.now())
    problems += _unsettled(ledger)
    problems += _unloaded(ledger)
    problems += _lost_claims(ledger)
    try:
        ledger.jobs.check_room()
    except Unavailable as refusal:
        problems += [plain(refusal), *ledger.jobs.capacity.problems()]
    return problems


def _unsettled(ledger: Ledger) -> list[str]:
    waiting = ledger.jobs.postponed.unsettled
    if not waiting:
        return []
    job, error = next(reversed(waiting.items()))  # an earlier error may be out of date
    others = f" (and {len(waiting) - 1} more)" if len(waiting) > 1 else ""
    return [f"run {job.id}{others} is waiting for its database: {job.operator} {error}"]


def _unloaded(ledger: Ledger) -> list[str]:
    """Return a problem if a run is waiting for code that a worker has failed to load.

    The worker's list of operators may not show that failure.
    """
    jobs = ledger.jobs
    if job := jobs.postponed.awaiting_code():
        return [f"run {job.id} is waiting for its code: {job.operator} {jobs.postponed.unloaded[job]}"]
    flow = jobs.all.get(ledger.turns.last_unloaded)
    if flow is not None and (why := jobs.flows.refusals.get(flow)):
        return [f"run {flow.id} is waiting for its code: {why}"]
    return []


def _lost_claims(ledger: Ledger) -> list[str]:
    lines = ledger.jobs.lines
    for job, count in lines.lost_claims.items():
        if count >= MIN_REPORTED_CONFLICTS:
            conflicts = describe_conflicts(count, job.awaited or lines.held_keys(job))
            advice = "update that record less often, or only in durable atomic tasks"
            return [f"run {job.id} cannot commit: {job.operator} had {conflicts}: {advice}"]
    return []


def _late_sendings(ledger: Ledger) -> list[str]:
    """Return a problem message if a run has not sent its periodic task within `LATE_PERIODIC_TASK_SECONDS`.

    Only the first such task is reported.
    """
    now = ledger.environment.wall()
    for backlog in ledger.jobs.backlogs.values():
        for job in backlog.periodic:
            if now - backlog.retried_at.get(job, job.start) > LATE_PERIODIC_TASK_SECONDS:
                return [f"the periodic task {job.schedule} is due, and has not been sent: see dida show {job.id}"]
    return []


def _is_unserved(ledger: Ledger, queue: str) -> bool:
    """Return True if there are workers, and all of them are reserved for other queues."""
    room = ledger.environment.room()
    return bool(room) and not ledger.jobs.labels.threads_for(queue, room)


def _unserved_queues(ledger: Ledger) -> list[str]:
    if not ledger.environment.catalog.offers.reservations.queues:
        return []
    load = QueueLoad(ledger.jobs, ledger.turns)
    problems: list[str] = [
        _WorkerWait(
            f"no worker serves the queue {name}, which has due runs:"
            f" start one without --queues, or with --queues {name}"
        )
        for name, backlog in sorted(ledger.jobs.backlogs.items())
        if not backlog.settings.paused and _is_unserved(ledger, name) and load.due(backlog, backlog.exempt)
    ]
    return problems[:MAX_MISSING_WORKERS]


def _missing_workers(ledger: Ledger, steps: Iterable[ExecutionRecord]) -> list[str]:
    jobs = ledger.jobs
    waiting = [job for backlog in jobs.active for job in backlog.set_aside() if not backlog.is_paused_for(job)]
    for step in steps:
        job = jobs.all.get(step.durable_step.run) if step.unassigned and step.durable_step else None
        if job is not None and job.phase == RUNNING:
            waiting.append(job)
    flows = (job for job in (*ledger.turns.stalled, *jobs.flows.runnable) if job.phase == RUNNING)
    waiting += {(job.operator, job.queue): job for job in flows}.values()  # their code may have been taken away
    problems = set()
    for job in waiting:
        is_reported = job not in jobs.backlogs[job.queue].exempt and _is_unserved(ledger, job.queue)
        awaited = jobs.labels.awaited_operator(job)
        if awaited and (error := jobs.labels.import_problem(awaited)):
            problems.add(f"runs are waiting for code that cannot be imported: {error}")
        elif not is_reported and (worker := jobs.labels.missing_worker(job)):
            will_fail = not job.flow and not awaited and jobs.labels.stranded(job)
            text = f"runs in queue {job.queue} are waiting for {worker}: start one"
            problems.add(f"{text}, or they will fail" if will_fail else _WorkerWait(f"{text}, or cancel them"))
    return sorted(problems)[:MAX_MISSING_WORKERS]
