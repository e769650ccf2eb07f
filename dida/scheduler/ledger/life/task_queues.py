"""Gives a new run the queue and the priority that its task declares, unless the run has its own.

The leader does this, so that it holds for every way to start a run. A run may arrive before any worker has imported its
task. It then waits in the default queue with its options in `Job.unset`, and moves once the task is known. After that
a run keeps its queue, whatever later code declares.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from dida.errors import BadRequest, plain
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.specs import TaskSpec
from dida.scheduler.ledger.lifecycle import Lifecycle
from dida.scheduler.ledger.store.rows import Job

BATCH_SIZE = 1000
"""The most runs whose changed queue and priority are stored in one tick.

The others can wait: after a failover, the new leader would make the same changes again.
"""


class TaskQueues:
    """Applies the queue and priority that tasks declare to their runs, and creates those queues."""

    def __init__(self, jobs: Lifecycle) -> None:
        self.create_queue: Callable[[ChangeQueue], object] = lambda request: None
        """A hook that creates or updates a queue. It raises BadRequest if there are too many queues."""
        self.undecided: dict[Job, None] = {}
        """The queued runs whose task no worker has listed yet, oldest first."""
        self._jobs = jobs
        self._unsaved: list[Job] = []
        self._seen: tuple[str, int] | None = None

    def apply(self, job: Job) -> None:
        """Give a run the queue and priority that its first task declares, unless the run has its own.

        Nothing happens until a worker has reported that task. If the declared queue cannot be created, the run keeps
        its current one and gets a warning. The run must not be in a queue during this call.
        """
        declared = self._declared_for(job) if job.unset else None
        if declared is None:
            return
        if "priority" in job.unset and declared.priority is not None:
            job.priority = declared.priority
        if "queue" in job.unset and declared.queue:
            if problem := self.provide(declared.queue):
                job.warnings += (f"{job.operator} stays in queue {job.queue}, because {problem}",)
            else:
                job.queue = declared.queue
        job.unset = ()

    def keep(self, job: Job) -> None:
        """Make a run's current queue and priority final, so that its task's declaration no longer changes them.

        This happens, for example, if the run starts before any worker has reported its task.
        """
        job.unset = ()
        self.undecided.pop(job, None)

    def tick(self) -> None:
        """If the code has changed, create the queues that it declares, and move the `undecided` runs to theirs.

        Call this before starting any run.
        """
        catalog = self._jobs.environment.catalog
        if self._seen != (catalog.declared.current, catalog.offers.label_changes):
            self._seen = catalog.declared.current, catalog.offers.label_changes
            for name in sorted(catalog.declared.named_queues()):
                self.provide(name)
            self.limit(catalog.declared.limited_queues().values())
            for job in list(self.undecided):
                self._move(job)

        for job in self._unsaved[-BATCH_SIZE:]:
            if not job.ended:
                self._jobs.table.put(job)
        del self._unsaved[-BATCH_SIZE:]

    def _move(self, job: Job) -> None:
        declared = self._declared_for(job)
        if declared is None:
            return
        self._unsaved.append(job)
        if declared.queue or declared.priority is not None:
            old = self._jobs.backlogs[job.queue]
            is_delayed = job in old.delayed
            old.remove(job)
            self.apply(job)
            if is_delayed:
                self._jobs.backlogs[job.queue].delay(job)
            else:
                self._jobs.backlogs[job.queue].offer(job)
        self.keep(job)

    def _declared_for(self, job: Job) -> TaskSpec | None:
        declared, name, code = (
            self._jobs.environment.catalog.declared,
            job.operators[0],
            self._jobs.labels.code_for(job),
        )
        spec = declared.listed(name, code)
        if spec.is_complete:
            return spec
        declared.is_pending(name, code)  # so that a worker imports it, even if this run's queue is paused
        return None

    def limit(self, requests: Iterable[ChangeQueue]) -> None:
        """Apply the limits that new code declares to the existing queues that have never had any."""
        for request in requests:
            backlog = self._jobs.backlogs.get(request.name)
            if backlog is not None and backlog.settings.never_had_limits:
                self.create_queue(request)

    def provide(self, queue: str) -> str:
        """Create a queue if it is missing, with the limits that the code declares for it.

        A queue that exists only because a run named it loses its `undeclared` flag. Return an error message if the
        queue cannot be created, and otherwise an empty string.
        """
        backlog = self._jobs.backlogs.get(queue)
        if backlog is None or backlog.settings.undeclared:
            try:
                self.create_queue(ChangeQueue("set", queue))
            except BadRequest as refusal:
                return plain(refusal)
        return ""
