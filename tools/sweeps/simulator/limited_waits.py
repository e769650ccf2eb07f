"""Simulated tasks ("orders") that occupy every thread, then await a "mail" task in a concurrency-limited queue.

Each order first sends a mail that nobody awaits. Those mails take the queue's slots or keys, but get no thread. So
unless a waiting order lends them its slot, the simulation finds runs that never end. Only these steps compete for
threads.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from attrs import define

from dida.protocols.wire.chains import BORROWERS, Execute, Holding, RunWait
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Run
from dida.protocols.wire.settings import build
from dida.scheduler.ledger.store.rows import ENDED, RUNNING
from tools.sweeps.simulator.audit import Audit
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.needs import KEYED_MAIL, LIMITED_MAIL, NESTED_QUEUE, THREADS
from tools.sweeps.simulator.operators import SLEEP, WAITER
from tools.sweeps.simulator.runs import SimulatedRuns
from tools.sweeps.simulator.scheduler import RUN_DEADLINE

REPORT_INTERVAL = 0.25
ORDER, MAIL = "order", "mail"
"""The inputs that mark a run as an order, which waits, or as a mail, which is waited for."""

Program = Generator[tuple[str, ...], Any, None]


@define(eq=False)
class _Step:
    """A step's use of a thread on its worker.

    `seen` is the time when the step was last active. It stops advancing if the worker crashes.
    """

    seen: float
    is_borrower: bool
    has_thread: bool = False
    is_waiting: bool = False


class LimitedWaits:
    """Submits the order tasks, and simulates the execution of the orders and of the mail tasks that they await."""

    def __init__(self, world: SimulatedRuns, submit: Submit, audit: Audit) -> None:
        self._world = world
        self._submit = submit
        self._audit = audit
        self._runs: dict[str, str] = {}
        """The run id for each client-chosen id, or "" until the submission is acknowledged."""
        self._steps: defaultdict[str, list[_Step]] = defaultdict(list)
        """The steps on each worker, by the worker's name."""
        self._queue = ""

    def begin(self) -> None:
        """Create the mails' queue, and send the orders."""
        self._queue = self._world.rng.choice((LIMITED_MAIL, KEYED_MAIL))
        concurrency, per_key = (self._world.rng.choice((1, 2)), 0) if self._queue == LIMITED_MAIL else (0, 1)
        self._submit(ChangeQueue("set", self._queue, concurrency=concurrency, per_key=per_key), lambda reply: None, 0.0)
        for number in range(THREADS * len(self._world.workers)):
            self._send(f"{ORDER}{number}", ORDER, NESTED_QUEUE)

    def _send(self, id: str, input: str, queue: str, key: str = "") -> None:
        if id not in self._runs:
            self._runs[id] = ""
            run = build(Run, input=input, operator=(WAITER,), id=id, durable=True, queue=queue, queue_key=key)
            self._submit(run, lambda reply: self._runs.update({id: reply.words[0]}), 0.0)

    def attempt(self, request: Execute) -> Generator[tuple[str, ...], Any, str]:
        """Simulate one attempt of an order task or a mail task.

        The attempt first waits for a thread. An order then submits two mails, and waits for the second.
        """
        assert request.durable_step is not None
        job = self._audit.jobs[request.durable_step.run]
        step = _Step(self._world.cluster.now, is_borrower=bool(request.durable_step.lender))
        self._steps[request.assignment.worker].append(step)
        yield from self._report(request, step, "", partial(self._take_thread, request.assignment.worker, step))

        if job.input == ORDER:
            key, awaited = f"tenant{job.number % 2}", f"{job.client_id}.awaited"
            self._send(f"{job.client_id}.copy", MAIL, self._queue, key)
            yield SLEEP, str(REPORT_INTERVAL)
            self._send(awaited, MAIL, self._queue, key)
            step.is_waiting = True
            yield from self._report(request, step, awaited, partial(self._has_ended, awaited))
        elif job.queue == KEYED_MAIL:
            running = (self._audit.jobs[id] for id in self._audit.open if self._audit.jobs[id].phase == RUNNING)
            holders = [each.id for each in running if (each.queue, each.queue_key) == (job.queue, job.queue_key)]
            assert len(holders) <= 1, f"a loan has let {holders} exceed the limit of their key"
        step.has_thread = False
        return "done"

    def _take_thread(self, worker: str, step: _Step) -> bool:
        """Give the step a thread if one is free, and return True if it got one.

        A step may have borrowed the slot of a task that is waiting. For such a step, waiting threads do not count
        toward the thread limit, as on a real worker.
        """
        since = self._world.cluster.now - 2 * REPORT_INTERVAL
        self._steps[worker] = [each for each in self._steps[worker] if each.seen >= since or each is step]
        busy = [each for each in self._steps[worker] if each.has_thread]
        extra = sum(each.is_waiting for each in busy) if step.is_borrower else 0
        step.has_thread = len(busy) < THREADS + extra
        return step.has_thread

    def _has_ended(self, id: str) -> bool:
        job = self._audit.jobs.get(self._runs.get(id, ""))
        return job is not None and job.phase in ENDED

    def _report(self, request: Execute, step: _Step, awaited: str, is_over: Callable[[], bool]) -> Program:
        """Send `Holding` reports until `is_over()`, as a worker does for a step that awaits a thread or a run."""
        worker, id = self._world.workers[request.assignment.worker], request.meta.run

        def on_reply(reply: object) -> None:
            step.is_borrower |= isinstance(reply, Ok) and id in reply.object.get(BORROWERS, ())

        while not is_over():
            step.seen = self._world.cluster.now
            if step not in self._steps[worker.name]:  # its worker was paused
                self._steps[worker.name].append(step)
            run = self._runs.get(awaited)
            awaits = {id: RunWait((run,), is_bounded=False)} if run else {}
            report = Holding(worker.name, ((id, RUN_DEADLINE, not step.has_thread),), awaits=awaits)
            scheduler = self._world.scheduler_of(worker, request)
            self._world.ask(worker, scheduler, partial(scheduler.on_report, report), on_reply)
            yield SLEEP, str(REPORT_INTERVAL)
