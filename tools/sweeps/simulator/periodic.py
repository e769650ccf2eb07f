"""Checks that a periodic task is sent while the default queue is blocked.

The default queue is freed only after the task has been sent a few times. So if the queue holds up the sending, the runs
never end, and the simulation reports them. The workload also has a queue whose rate is so low that leaders store when
its runs start.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from typing import Any

from dida.protocols.wire.durable import ChangeQueue, ChangeSchedule
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Run
from dida.protocols.wire.settings import build
from dida.scheduler.ledger.store.rows import DEFAULT_QUEUE, DONE, Job
from tools.sweeps.simulator.audit import LOW_RATE_QUEUE, Audit
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.needs import RESERVED_WORKER
from tools.sweeps.simulator.operators import BLOCKER, SENDER, SLEEP
from tools.sweeps.simulator.runs import SimulatedRuns

ENTRY = ChangeSchedule("set", "entry", operators=(SENDER,), every=1.0, overlap="allow", catch_up="all")
SENDS_BEFORE_UNBLOCKING = 3
"""How many times the periodic task must be sent before the default queue is unblocked."""
RARE_RUNS = 2
_CHANGES = {
    "full": (ChangeQueue("set", DEFAULT_QUEUE, concurrency=1), ChangeQueue("set", DEFAULT_QUEUE, concurrency=0)),
    "paused": (ChangeQueue("pause", DEFAULT_QUEUE), ChangeQueue("resume", DEFAULT_QUEUE)),
}
"""For each obstacle but "reserved", the request that blocks the default queue and the one that unblocks it."""


class PeriodicClients:
    """Blocks the default queue as the plan says, and unblocks it once the periodic task has been sent often enough."""

    def __init__(self, world: SimulatedRuns, submit: Submit, audit: Audit) -> None:
        self._world = world
        self._submit = submit
        self._audit = audit
        self._obstacle = world.plan.periodic
        self._is_freed = False

    def begin(self) -> None:
        """Block the queue and set the schedule. Call it before the schedulers start."""
        if self._obstacle == "none":
            return
        self._submit(LOW_RATE_QUEUE, lambda reply: None, 0.0)
        for number in range(RARE_RUNS):
            self._start(f"rare{number}", "looks", queue=LOW_RATE_QUEUE.name)
        if self._obstacle == "reserved":
            self._world.reserved_workers = tuple(self._world.workers)
            self._set_schedule(Ok())
        else:
            self._submit(_CHANGES[self._obstacle][0], self._set_schedule, 0.0)

    def _start(self, id: str, operator: str, **options: Any) -> None:
        run = build(Run, input="in", operator=(operator,), id=id, durable=True, **options)
        self._submit(run, lambda reply: self._audit.on_acknowledged(reply.words[0]), 0.0)

    def _set_schedule(self, reply: Ok) -> None:
        if self._obstacle == "full":
            self._start("blocker", BLOCKER, priority=2)
        self._submit(ENTRY, lambda reply: self._watch(), 0.0)
        self._world.unanswered += 1

    def _watch(self) -> None:
        if sum(job.phase == DONE for job in _sendings(self._audit.jobs)) < SENDS_BEFORE_UNBLOCKING:
            self._world.cluster.at(0.25, self._watch)
            return
        self._is_freed = True
        self._world.unanswered -= 1
        self._submit(ChangeSchedule("pause", ENTRY.name), lambda reply: None, 0.0)
        if self._obstacle == "reserved":
            self._world.reserved_workers = (RESERVED_WORKER,) * self._world.plan.reserved
            for scheduler in self._world.schedulers.values():
                scheduler.read_offers()
        else:
            self._submit(_CHANGES[self._obstacle][1], lambda reply: None, 0.0)

    def attempt(self, operator: str) -> Generator[tuple[str, ...], Any, str]:
        """Simulate a step that returns quickly or, for `BLOCKER`, holds the queue's only slot until it is freed."""
        yield SLEEP, "0.02"
        while operator == BLOCKER and not self._is_freed:
            yield SLEEP, "0.25"
        return "done"

    def judge(self, jobs: Mapping[str, Job]) -> Iterator[str]:
        """Yield a message for each run of the periodic task's schedule that did not succeed.

        `Audit` checks separately that each due time has one run.
        """
        for job in _sendings(jobs):
            if job.phase != DONE:
                yield f"the periodic task was not sent by {job.id}, which is {job.phase}: {job.failure}"


def _sendings(jobs: Mapping[str, Job]) -> list[Job]:
    return [job for job in jobs.values() if job.schedule == ENTRY.name]
