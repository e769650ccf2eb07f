"""Simulated tasks that wait for other tasks, one that deadlocks, and one that stalls while it has claimed a record.

The two stuck tasks normally return only when the leader's status names both, and every run that they do not hold up has
ended. So if the leader fails to lend a slot, to expire a claim on a record or to report them, the simulation finds runs
that never end.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from dida.base.conflicts import OUTDATED
from dida.protocols.wire.chains import Execute, Holding, RunWait
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.runs import Run
from dida.protocols.wire.settings import build
from dida.protocols.wire.status import SchedulerStatus
from dida.scheduler.ledger.store.rows import ENDED
from dida.worker.core.effects import StepFailed
from tools.sweeps.simulator.audit import Audit
from tools.sweeps.simulator.limited_waits import MAIL, ORDER, LimitedWaits
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.needs import NESTED_QUEUE
from tools.sweeps.simulator.operators import SLEEP, STALLER, TILLS, WAITER
from tools.sweeps.simulator.runs import SimulatedRuns
from tools.sweeps.simulator.scheduler import RUN_DEADLINE

DEADLOCKED, STALLED = "deadlocked", "stalled"
"""The single-slot queues of the task that deadlocks and of the task that stalls."""
REPORT_INTERVAL = 0.25


class WaitingClients:
    """Submits and simulates tasks that wait for child tasks. Most tasks' input is the depth of their descendants."""

    def __init__(self, world: SimulatedRuns, submit: Submit, audit: Audit) -> None:
        self._world = world
        self._submit = submit
        self._audit = audit
        self._limited = LimitedWaits(world, submit, audit)
        self._is_freed = False
        self._runs: dict[str, str] = {}
        """The run id for each client-chosen id, or "" until the submission is acknowledged."""

    def begin(self) -> None:
        """Create the queues, and send the tasks."""
        if not self._world.plan.waiters:
            return
        for queue, slots in ((NESTED_QUEUE, 0), (DEADLOCKED, 1), (STALLED, 1)):
            self._submit(ChangeQueue("set", queue, concurrency=slots), lambda reply: None, 0.0)
        for number in range(self._world.plan.waiters):
            self._send(f"waiter{number}", WAITER, NESTED_QUEUE, 1 if number % 5 else 2)
        self._limited.begin()
        self._send(DEADLOCKED, WAITER, DEADLOCKED, 1)
        self._send(STALLED, STALLER, STALLED, 0)
        self._world.cluster.at(REPORT_INTERVAL, self._watch)

    def _send(self, id: str, operator: str, queue: str, generations: int) -> None:
        if id not in self._runs:
            self._runs[id] = ""
            run = build(Run, input=str(generations), operator=(operator,), id=id, durable=True, queue=queue)
            self._submit(run, lambda reply: self._runs.update({id: reply.words[0]}), 0.0)

    def _watch(self) -> None:
        lines = []
        for scheduler in self._world.schedulers.values():
            if scheduler.alive and not scheduler.paused and scheduler.machine.election.state.certain:
                status = SchedulerStatus()
                scheduler.machine.fill_status(status)
                lines += [line for line in status.problems if "flow.call" in line]
                lines += [line for line in status.stalls if STALLER in line]
        text = " ".join(lines)

        open_runs = [self._audit.jobs[id] for id in self._audit.open]
        for job in open_runs:
            assert job.queue != NESTED_QUEUE or job.id not in text, f"{job.id} can end, but the status says: {text}"
        is_rest_done = all(job.queue in (DEADLOCKED, STALLED) for job in open_runs)
        # A step gives up its slot while it has no worker. If its child has run meanwhile, it holds nothing up.
        # A child that has begun and lost its worker is held up in turn.
        parents = [job for job in open_runs if job.client_id in (DEADLOCKED, STALLED)]
        blockers = [job for job in parents if job.began and not self._has_ended(f"{job.client_id}.child")]
        self._is_freed = is_rest_done and all(job.id in text for job in blockers) and self._world.calm
        if not self._is_freed:
            self._world.cluster.at(2 * REPORT_INTERVAL, self._watch)

    def attempt(self, request: Execute) -> Generator[tuple[str, ...], Any, str]:
        """Simulate one attempt, which submits a child task if it needs one, and then waits for it or stalls."""
        assert request.durable_step is not None
        job = self._audit.jobs[request.durable_step.run]
        if job.input in (ORDER, MAIL):
            return (yield from self._limited.attempt(request))
        child = f"{job.client_id}.child"
        if job.operator == STALLER:
            if not request.durable_step.held_keys:
                conflict = StepFailed("had a conflict")
                conflict.awaited = dict.fromkeys(TILLS, OUTDATED)
                raise conflict
            self._send(child, WAITER, job.queue, 0)
            yield from self._block(request, "", lambda: self._is_freed)
        elif generations := int(job.input):
            self._send(child, WAITER, job.queue, generations - 1)
            yield from self._block(request, child, partial(self._may_go_on, child, job.queue))
        return "done"

    def _may_go_on(self, child: str, queue: str) -> bool:
        return self._has_ended(child) or (self._is_freed and queue == DEADLOCKED)

    def _has_ended(self, id: str) -> bool:
        job = self._audit.jobs.get(self._runs.get(id, ""))
        return job is not None and job.phase in ENDED

    def _block(
        self, request: Execute, child: str, is_over: Callable[[], bool]
    ) -> Generator[tuple[str, ...], Any, None]:
        """Send the scheduler `Holding` reports until `is_over()`, as a worker does for a long step."""
        worker, step = self._world.workers[request.assignment.worker], request.meta.run
        while not is_over():
            awaited = self._runs.get(child)
            awaits = {step: RunWait((awaited,), is_bounded=False)} if awaited else {}
            report = Holding(worker.name, ((step, RUN_DEADLINE, False),), awaits=awaits)
            scheduler = self._world.scheduler_of(worker, request)
            self._world.ask(worker, scheduler, partial(scheduler.on_report, report), lambda reply: None)
            yield SLEEP, str(REPORT_INTERVAL)
