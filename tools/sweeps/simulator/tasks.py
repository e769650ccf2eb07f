"""Tasks in a simulation, as Celery sends them: bursts in several queues, with stored results and revocations.

Their steps make no storage calls. They take long enough for the queues to compete for processes and labelled threads.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from functools import partial
from typing import Any

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeQueue, Revoke
from dida.protocols.wire.live import BEGUN
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.results import GetResults
from dida.protocols.wire.runs import TASK_ID, Run
from dida.protocols.wire.settings import build
from dida.scheduler.ledger.store.rows import CANCELLED, DONE, ENDED, Job, StoredResult
from tools.sweeps.simulator.audit import Audit
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.needs import QUEUE_LABELS, RESERVED_QUEUE, TASKS
from tools.sweeps.simulator.operators import FINISH, ONCE, POOL_TASK, REPORT, SLEEP
from tools.sweeps.simulator.runs import SimulatedRuns

QUEUES = ("mail", "reports", "images", *QUEUE_LABELS)
FAIR, METERED = "tenants", "metered"
KEY_RATE = 3.0
KEYS = ("big",) * 4 + ("small", "tiny", "")
BURSTS = 2
DURATIONS = (0.02, 0.12, 0.12, 0.3)
"""The seconds that an attempt takes before it reports its progress."""


class TaskClients:
    """Sends and revokes the tasks, and reads their results. A task's id is also its input and its result's key."""

    def __init__(self, world: SimulatedRuns, submit: Submit, audit: Audit) -> None:
        self._world = world
        self._submit = submit
        self._audit = audit
        self._rng = world.rng
        self._revocations: dict[str, Revoke] = {}
        self._revoked: set[str] = set()
        """The tasks whose revocation is acknowledged."""
        self._begun: set[str] = set()
        self._read: dict[str, str] = {}
        """The last result that each task's reader has received."""
        self._attempts = 0
        self._queues = (*QUEUES, RESERVED_QUEUE) if world.plan.reserved else QUEUES

    def begin(self) -> None:
        """Create the queues, and send the tasks at random times."""
        rng, plan = self._rng, self._world.plan
        if not plan.tasks:
            return
        for queue in self._queues:
            self._set(ChangeQueue("set", queue, on=QUEUE_LABELS.get(queue)))
        self._set(ChangeQueue("set", FAIR, concurrency=rng.choice((0, 1)), fair=True))
        per_key, fair = rng.choice((0, 1, 2)), rng.random() < 0.5
        self._set(ChangeQueue("set", METERED, per_key=per_key, fair=fair, per_key_rate=KEY_RATE))
        bursts = [rng.uniform(0, 0.7 * plan.faults) for _ in range(BURSTS)]
        for number in range(plan.tasks):
            self._send(f"job{number}", rng.choice(bursts))

    def _set(self, queue: ChangeQueue, delay: float = 0.0) -> None:
        def answered(reply: Ok) -> None:
            if "etag" not in reply.object:  # a new leader may refuse it at first, as in `_revoke`
                self._set(queue, 0.1)

        self._submit(queue, answered, delay)

    def _send(self, task: str, delay: float) -> None:
        rng = self._rng
        operator, queue = rng.choices(TASKS, (6, 2, 1, 2))[0], rng.choice((*self._queues, FAIR, FAIR, METERED))
        options: dict[str, Any] = {"queue": queue, "tags": {TASK_ID: task}}
        if queue in (FAIR, METERED):
            options["queue_key"] = rng.choice(KEYS)
        if queue == FAIR:
            operator, options["priority"] = POOL_TASK, rng.choice((0, 0, 0, 0, 1))
        run = build(Run, input=task, operator=(operator,), id=task, durable=True, **options)
        self._submit(run, partial(self._on_sent, task), delay)
        if rng.random() < 0.2:
            self._revocations[task] = Revoke(tasks=(task,), terminate=rng.random() < 0.3)
            self._revoke(task, max(0.0, delay + rng.choice((-5.0, 0.5, 2.0)) * rng.random()))

    def _on_sent(self, task: str, reply: Ok) -> None:
        self._audit.on_acknowledged(reply.words[0])
        if self._rng.random() < 0.2:
            self._follow(task, reply.words[0], 0)

    def _revoke(self, task: str, delay: float) -> None:
        def revoked(reply: Ok) -> None:
            if "unknown" in reply.object:
                self._revoked.add(task)
            else:  # a new leader refuses it until it knows the release of the other scheduler
                self._revoke(task, 0.1)

        self._submit(self._revocations[task], revoked, delay)

    def _follow(self, task: str, run: str, known: int) -> None:
        """Poll a task's result, and check each new revision of it.

        The last poll is the first one that is sent after the task has finished.
        """
        has_ended = self._audit.jobs[run].phase in ENDED

        def read(reply: Ok) -> None:
            revision = known
            if task in reply.object["results"]:
                revision, value = reply.object["results"][task]
                assert (task, value) in self._audit.results, f"the result {value} of {task} is read too soon"
                assert revision > known, f"the result of {task} went back to {value}"
                self._read[task] = value
            if not has_ended:
                self._follow(task, run, revision)

        self._read.setdefault(task, "")
        self._submit(GetResults(known={task: known}, wait=0.4), read, 0.0)

    def attempt(self, request: Execute) -> Generator[tuple[str, ...], Any, str]:
        """Simulate one attempt: record its start, sleep, report progress, and return a result that identifies it."""
        task = request.input
        self._attempts += 1
        token, was_revoked = str(self._attempts), task in self._revoked
        if (yield ONCE, BEGUN, token) == token:
            assert not was_revoked, f"{task} has begun after its revocation was acknowledged"
        self._begun.add(task)
        yield SLEEP, str(self._rng.choice(DURATIONS))
        yield REPORT, task, f"progress-{token}"
        yield FINISH, task, f"success-{token}"
        return f"success-{token}"

    def judge(self, jobs: Mapping[str, Job]) -> Iterator[str]:
        """Yield a message for each task whose stored result is wrong, or that was cancelled without cause."""
        results = self._audit.table()[StoredResult]
        for job in jobs.values():
            if job.operators[0] not in TASKS:
                continue
            task = job.input
            stored = results[task].value if task in results else ""
            if job.phase == DONE and stored != job.steps[0].output:
                yield f"{task} has returned {job.steps[0].output}, and its stored result is {stored!r}"
            if self._read.get(task, stored) != stored:
                yield f"the reader of {task} got {self._read[task]!r}, and its stored result is {stored!r}"
            if job.phase == CANCELLED and not self._may_be_cancelled(task):
                yield f"{task} is cancelled, though it was not revoked before it began, nor terminated"

    def _may_be_cancelled(self, task: str) -> bool:
        revocation = self._revocations.get(task)
        return revocation is not None and (revocation.terminate or task not in self._begun)
