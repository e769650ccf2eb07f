"""Detects stalled queues, in which runs have waited for minutes and none has ended, and names the task to blame.

A stall is only a note in the status, since long tasks are legitimate. Plain runs count as one more queue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Literal, NamedTuple

from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.queue_load import QueueLoad, is_waiting
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.store.effects import LedgerEnvironment

MAX_NOTES = 5
WAITER_STALL_SECONDS = 20.0
"""The seconds before a queue is reported as stalled by tasks that wait for other runs.

This applies if the queue is full, and all of its executing tasks are waiting.
"""

_Place = Literal["thread", "process"]


class _Task(NamedTuple):
    """A task that a worker is executing. `began` is a wall-clock time, and `queue` is None for a non-durable run."""

    began: float
    id: str
    operator: str
    queue: str | None
    place: _Place


def stall_notes(executions: Executions, ledger: Ledger | None, environment: LedgerEnvironment) -> list[str]:
    """Return up to `MAX_NOTES` status notes, each naming the oldest task behind a stalled queue.

    A queue is left out if that task has not been running for long. `ledger` is None unless this scheduler leads.
    """
    now, limit = environment.wall(), environment.stalled_after
    stalled: dict[str | None, set[_Place]] = {}
    if ledger is not None:
        for backlog in _stalled_queues(ledger, now, limit):
            stalled[backlog.settings.id] = _lacking_places(executions, ledger.jobs, backlog)
    if lacking := _lacking_for_plain_runs(executions, environment.now() - limit):
        stalled[None] = lacking
    if not stalled:
        return []

    tasks = list(_plain_tasks(executions, environment))
    if ledger is not None:
        tasks += _durable_tasks(executions, ledger.jobs)

    notes = []
    for queue, places in stalled.items():
        own = [task for task in tasks if queue is not None and task.queue == queue]
        holders = own or [task for task in tasks if task.place in places]
        oldest = min(holders, key=attrgetter("began", "id"), default=None)
        if oldest is not None and now >= oldest.began + limit:
            waiting = "plain runs" if queue is None else f"runs in queue {queue}"
            minutes = int((now - oldest.began) / 60)
            notes.append(
                f"{waiting} are waiting behind {oldest.operator}, which began {minutes:,} minutes ago:"
                f" see dida show {oldest.id} --stack"
            )
    return notes[:MAX_NOTES]


def waiter_notes(ledger: Ledger, now: float) -> list[str]:
    """Return status notes on stalled queues whose slots are all held by tasks that wait for other runs.

    These are reported even if no deadlock can be proved.
    """
    notes = []
    for backlog in _stalled_queues(ledger, now, WAITER_STALL_SECONDS):
        steps = filter(None, map(ledger.jobs.tasks.execution_of, backlog.running))
        executing = [step for step in steps if not is_waiting(step)]
        if backlog.is_full and executing and all(step.wait for step in executing):
            oldest = min(executing, key=attrgetter("current_since", "id"))
            notes.append(
                f"every slot of queue {backlog.settings.id} is held by a task that waits for other runs, and none is"
                f" ending: see dida show {oldest.public_id} --stack, and wait in a workflow with flow.call instead"
            )
    return notes[:MAX_NOTES]


def _stalled_queues(ledger: Ledger, now: float, limit: float) -> Iterator[Backlog]:
    load = QueueLoad(ledger.jobs, ledger.turns)
    for backlog in load.busy():
        if backlog.is_stopped or now < backlog.last_end + limit:
            continue
        if load.figures(backlog)["late"] >= limit:
            yield backlog


def _lacking_places(executions: Executions, jobs: Jobs, backlog: Backlog) -> set[_Place]:
    """Return the kinds of worker capacity ("thread" or "process") that a queue's runs are waiting for.

    Runs outside the queue may be using that capacity.
    """
    places = _awaited_places(executions, filter(None, map(jobs.tasks.execution_of, backlog.running)))
    for need in filter(None, map(jobs.labels.need_of, backlog.set_aside())):
        if not jobs.labels.has_place(need):
            places.add("process" if need.pool else "thread")
    return places


def _lacking_for_plain_runs(executions: Executions, since: float) -> set[_Place]:
    """Return the kinds of worker capacity ("thread" or "process") that non-durable runs are waiting for.

    Only waits that had begun by the time `since` count. The set is empty if any non-durable run has ended after that
    time.
    """
    if executions.last_plain_end > since:
        return set()
    return _awaited_places(
        executions, (run for run in executions.open if run.durable_step is None and run.current_since <= since)
    )


def _awaited_places(executions: Executions, records: Iterable[ExecutionRecord]) -> set[_Place]:
    return {_place_of(executions, each) for each in records if each.queued is not None}


def _place_of(executions: Executions, execution: ExecutionRecord | None) -> _Place:
    return "process" if execution is not None and executions.pools.is_needed_by(execution) else "thread"


def _plain_tasks(executions: Executions, environment: LedgerEnvironment) -> Iterator[_Task]:
    to_time_of_day = environment.wall() - environment.now()
    for run in executions.open:
        if run.durable_step is None and run.current is not None and not is_waiting(run):
            yield _Task(
                run.current_since + to_time_of_day, run.id, run.current.operator, None, _place_of(executions, run)
            )


def _durable_tasks(executions: Executions, jobs: Jobs) -> Iterator[_Task]:
    for backlog in jobs.active:
        for job in backlog.running - backlog.in_line:
            execution = jobs.tasks.execution_of(job)
            if not job.flow and not is_waiting(execution):
                yield _Task(job.began, job.id, job.operator, job.queue, _place_of(executions, execution))
