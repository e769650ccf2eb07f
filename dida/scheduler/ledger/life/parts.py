"""Builds the components that hold the state of durable runs (jobs), and does the bookkeeping that spans them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable

from sortedcontainers import SortedSet

from dida.errors import BadRequest
from dida.functions.warnings import MAX_WARNINGS
from dida.protocols.wire.durable import MISSING_QUEUE, NO_QUEUE
from dida.scheduler.ledger.belongings.answers import Answers
from dida.scheduler.ledger.belongings.families import Families
from dida.scheduler.ledger.belongings.sensitivity import Sensitivity
from dida.scheduler.ledger.belongings.streams import Streams
from dida.scheduler.ledger.ended.crowding import Crowding
from dida.scheduler.ledger.ended.packed_runs import PackedRuns
from dida.scheduler.ledger.ended.receipts import Receipts
from dida.scheduler.ledger.ended.retention import Retention
from dida.scheduler.ledger.life.cancellation import Cancellation
from dida.scheduler.ledger.life.packing import Packing
from dida.scheduler.ledger.life.task_queues import TaskQueues
from dida.scheduler.ledger.life.tasks import Tasks
from dida.scheduler.ledger.life.unique import UniqueRuns
from dida.scheduler.ledger.queueing.active import ActiveQueues
from dida.scheduler.ledger.queueing.capacity import Capacity
from dida.scheduler.ledger.queueing.labels import LabelledSteps
from dida.scheduler.ledger.queueing.queues import NEVER, Backlog
from dida.scheduler.ledger.queueing.rates import Starts
from dida.scheduler.ledger.steps.attempts import Attempts
from dida.scheduler.ledger.steps.postponed import PostponedSteps
from dida.scheduler.ledger.steps.record_lines import RecordLines
from dida.scheduler.ledger.steps.waiters import Waiters
from dida.scheduler.ledger.store.effects import Changed, LedgerEnvironment, Release
from dida.scheduler.ledger.store.formats import stored_format
from dida.scheduler.ledger.store.job_index import JobIndex
from dida.scheduler.ledger.store.open_versions import OpenVersions
from dida.scheduler.ledger.store.rows import (
    DEFAULT_QUEUE,
    ENDED,
    PARKED,
    QUEUED,
    Job,
    Queue,
)
from dida.scheduler.ledger.store.slices import finish
from dida.scheduler.ledger.store.table import Table
from dida.scheduler.ledger.workflows.compensations import Compensations
from dida.scheduler.ledger.workflows.flows import Flows
from dida.scheduler.ledger.workflows.history import History


class JobParts(ABC):
    """Owns the components that track durable runs, and looks up, adds and removes runs across them.

    It decides no run's phase.
    """

    def __init__(self, table: Table, environment: LedgerEnvironment) -> None:
        self.table = table
        self.environment = environment
        self.all = table[Job]
        """The runs that have their own rows, by id. `get` also finds compressed (packed) ones."""
        self.index = JobIndex()
        """Finds the runs of `all` by other fields than their id."""
        self.packed = PackedRuns(table, environment)
        self.versions = OpenVersions()
        self.code = ""
        """The version of the currently deployed code; empty if the workers use their own folders."""
        self.crowded = False
        """True while the storage is nearly full."""
        self.storage_limit = 0
        """The storage's limit in bytes while it is nearly full, or 0 if that is unknown."""
        self.format = stored_format(table)
        """The ledger's format, including a rise that awaits its commit."""
        self.halted = False
        """True while the storage is so full that only the runs in the `SlowLane` go on."""
        self.open = 0
        self.number = 0
        self.scheduled: dict[str, dict[Job, None]] = {}
        """The open runs of each schedule. A schedule without any has no entry."""
        self.on_scheduled_end: Callable[[Job], None] = lambda job: None
        """Called when a run ends that may belong to a schedule."""
        self.on_sent: Callable[[Job], None] = lambda job: None
        """Called with a new run that another run has sent, before it is stored."""

        self.capacity = Capacity(self.all, environment)
        self.capacity.can_drain = self._can_drain
        self.parked: set[Job] = set()
        self.unsaved: Counter[Job] = Counter()
        """Jobs whose end is not committed yet."""
        operator_starts = Starts(environment.now() if self.all else -NEVER)  # an empty ledger has started nothing
        self.labels = LabelledSteps(environment, lambda: self.code, table[Queue], operator_starts)
        self.labels.next_code = self.next_code
        self.retention = Retention(table, environment, self.packed, self.index)
        self.receipts = Receipts(table, environment, self.retention)
        self.crowding = Crowding(self.retention, environment, self.unsaved)
        self.backlogs: dict[str, Backlog] = {}
        self.active = ActiveQueues[Backlog](self.labels)
        for queue in {DEFAULT_QUEUE: Queue(DEFAULT_QUEUE), **table[Queue]}.values():
            self.add_queue(queue, environment.now())
        self.timers = SortedSet()
        """The pending timers, as sorted tuples.

        A delayed or postponed run has (time, run), and a flow's wait has (time, run, command number). A negative number
        stands for a run's deadline, or for a history that has grown too large.
        """
        self.families = Families(self.get)
        self.sensitivity = Sensitivity(self.get, environment.catalog.declared)
        self.streams = Streams(table, self.families)
        self.answers = Answers(table)

        # These parts cause transitions, and see this object as a `Lifecycle`.
        self.packing = Packing(self)
        self.attempts = Attempts(
            self, lambda job: self.tasks.cancel_if_revoked(job), lambda job: self.cancellation.is_gentle(job)
        )
        self.task_queues = TaskQueues(self)
        self.unique = UniqueRuns(self)
        self.waiters = Waiters(self)
        self.lines = RecordLines(self)
        self.postponed = PostponedSteps(self)
        self.compensations = Compensations(self, self.task_queues.apply)
        self.flows = Flows(self)
        self.cancellation: Cancellation = Cancellation(self, self.flows, self.compensations)
        self.tasks: Tasks = Tasks(self, self.cancellation.request, self.attempts.has_begun)

    @abstractmethod
    def add_child(self, parent: Job, child: Job) -> None: ...
    @abstractmethod
    def launch(self, job: Job, inherited: bool = False) -> None: ...
    @abstractmethod
    def cancel_idle(self, job: Job) -> None: ...
    @abstractmethod
    def end(self, job: Job, phase: str) -> None: ...
    @abstractmethod
    def finish(self, job: Job, phase: str) -> None: ...

    def get(self, id: str) -> Job | None:
        """Return the run with that full id, or None. A compressed (packed) run is returned as a read-only copy."""
        if (job := self.all.get(id)) or not id:
            return job
        return run.job if (run := self.packed.get(id)) else None

    def has_history(self, id: str) -> bool:
        """Return True if a run is or was a flow, or has received a signal."""
        if id in self.all:
            return id in self.flows.histories
        return (run := self.packed.get(id)) is not None and bool(run.segments)

    def history_of(self, id: str) -> History | None:
        """Return a run's workflow history, if it has one. For a compressed (packed) run, this is a copy."""
        if id in self.all or (run := self.packed.get(id)) is None or not run.segments:
            return self.flows.histories.get(id)
        history = History(run.table(), id)
        for row in run.signals:
            history.inbox.load(row)
        return history

    def streams_of(self, id: str) -> Streams:
        """Return the `Streams` that holds a run's emitted items: the shared one, or a copy for a packed run."""
        if id in self.all or (run := self.packed.get(id)) is None:
            return self.streams
        streams = Streams(run.table(), self.families)
        finish(streams.load())
        return streams

    def answers_of(self, id: str) -> Answers:
        """Return the `Answers` object that holds a run's published values and replies.

        This is the ledger's shared object, or a temporary copy if the run is compressed (packed).
        """
        if id in self.all or (run := self.packed.get(id)) is None:
            return self.answers
        answers = Answers(run.table())
        finish(answers.load())
        return answers

    def add_queue(self, queue: Queue, last_start: float) -> None:
        """Create the `Backlog` that tracks a queue's runs.

        `last_start` is the latest time at which an earlier leader may have started a run. A rate limit waits for one
        interval after that time, capped at `MAX_FAILOVER_PAUSE_SECONDS`. A slower limit also waits for a full interval
        after its last stored start.
        """
        self.backlogs[queue.id] = Backlog(queue, last_start, self.labels, self.active)

    def backlog(self, name: str) -> Backlog:
        """Return a queue's `Backlog`. A missing queue is created if the code names it, and else raises BadRequest."""
        if name not in self.backlogs and name in self.environment.catalog.declared.named_queues():
            self.task_queues.provide(name)
        if name not in self.backlogs:
            raise BadRequest(NO_QUEUE.format(name), object={MISSING_QUEUE: name})
        return self.backlogs[name]

    def must_stay(self, job: Job) -> bool:
        """Return True if a run's next attempt needs the same code, as to repeat or settle an earlier one's work."""
        has_used_once = any("/\n" not in record.id for record in self.attempts.records_of(job.id))
        has_begun_work = job.updates or has_used_once or job.settling or job.doubt
        return bool(has_begun_work or job.flow or job.undoing or len(job.operators) > 1)

    def next_code(self, job: Job) -> str | None:
        """Return the version for the next attempt of a waiting task: its workflow's, or else the current one.

        Return None if the run is not waiting, or `must_stay`.
        """
        is_waiting = self.postponed.pending(job) or (job.parent and job.phase == QUEUED and not job.began)
        if not is_waiting or self.must_stay(job):
            return None
        if not job.parent:
            return self.code
        return parent.code if (parent := self.all.get(job.parent)) else None

    def has_expected_error(self, job: Job) -> bool:
        """Return True if a job's failure is an expected error, and no failed compensation needs attention."""
        if job.failure is None or not job.failure.expected:
            return False
        return not (self.compensations.failed.get(job.id) or self.compensations.is_own_failure(job))

    def check_room(self, sender: str = "") -> None:
        """Raise Unavailable if no new run is accepted. `sender` is the run that sends it, if any."""
        self.capacity.check(self.open, self.crowded, sender)

    def _can_drain(self) -> bool:
        """Return True if some open runs are free to finish at their usual pace."""
        busy = (backlog for backlog in self.backlogs.values() if backlog.has_runs)
        return not self.halted and not all(backlog.settings.paused for backlog in busy)

    def activate(self, job: Job, inherited: bool = True) -> None:
        """Count a new, loaded or retried run as open, and queue or continue it according to its phase."""
        if job.parent:
            self.families.add(job)
        self.versions.update(job)
        self.unique.add(job)
        self.tasks.add(job)
        self.open += 1
        if job.schedule:
            self.scheduled.setdefault(job.schedule, {})[job] = None
        backlog = self.backlogs[job.queue]
        if job.unset:
            self.task_queues.undecided[job] = None
        if job.retry_id:  # the time of a retry is not stored
            backlog.retried_at[job] = self.environment.wall()
        if self.postponed.pending(job):
            backlog.hold(job)
            self.postponed.wait(job)
        elif job.phase != QUEUED:
            backlog.hold(job)
            self.launch(job, inherited)
        elif job.began:
            backlog.hold(job)
            backlog.release(job)
            backlog.add_returning(job)
        elif job.is_held:
            backlog.delay(job)
        elif job.not_before and job.not_before > self.environment.wall():
            backlog.delay(job)
            self.timers.add((job.not_before, job.id))
        else:
            backlog.offer(job)

    def deactivate(self, job: Job) -> None:
        """Stop counting an ended run as open. A `Changed` effect with its final phase must follow."""
        if job.unset:  # it stays so, for a retry
            self.task_queues.undecided.pop(job, None)
        self.unique.remove(job)
        self.tasks.remove(job)
        self.open -= 1
        if job.schedule:
            del self.scheduled[job.schedule][job]
            if not self.scheduled[job.schedule]:
                del self.scheduled[job.schedule]
        self.unsaved[job] += 1
        if job.not_before:
            self.timers.discard((job.not_before, job.id))
        backlog = self.backlogs[job.queue]
        if job.began and job not in backlog.exempt:
            backlog.last_end = job.ended
        backlog.remove(job)

    def enter(self, job: Job, phase: str) -> None:
        """Store a run's new phase, and announce it once that is committed."""
        if job.phase != phase:
            self.index.set_phase(job, phase)
        self.versions.update(job)
        if phase == PARKED:
            self.parked.add(job)
        elif self.parked:
            self.parked.discard(job)
        self.table.put(job)
        self.table.effects.append(Changed(job, phase))

    def warn(self, job: Job, new: Iterable[str]) -> None:
        """Add warnings to a run, without duplicates and up to a limit."""
        if not new:
            return
        warnings = tuple(dict.fromkeys([*job.warnings, *new]))[:MAX_WARNINGS]
        if warnings != job.warnings:
            job.warnings = warnings
            self.table.put(job)

    def on_saved(self, change: Changed) -> None:
        """Note that a change of phase is committed."""
        if change.phase in ENDED:
            self.unsaved[change.job] -= 1
            if not self.unsaved[change.job]:
                del self.unsaved[change.job]

    def _leave_lines(self, job: Job) -> None:
        self.waiters.remove(job)
        self.lines.remove(job)

    def _retain(self, job: Job) -> None:
        if job.id in self.compensations.failed or (job.undoing and job.failure):
            self.retention.hold(job)
        else:
            self.retention.add(job, self.bytes_with(job))

    def bytes_with(self, job: Job) -> int:
        """Return the approximate bytes of a run's other rows: its history, stream, answers and attempt records."""
        history = self.flows.histories.get(job.id)
        live = self.streams.bytes_of(job.id) + self.answers.bytes_of(job.id) + self.attempts.bytes_of(job.id)
        return live + (history.bytes + history.inbox.bytes if history else 0)

    def erase(self, job: Job) -> None:
        """Delete an ended run and its related rows now, without waiting for them to expire."""
        self.retention.drop(job)
        self.forget(job)

    def forget(self, job: Job) -> None:
        """Delete the rows that belong to a run whose own row is gone."""
        self.compensations.forget(job)
        self.flows.forget(job)
        self.attempts.forget(job)
        self.streams.forget(job.id)
        self.answers.forget(job.id)
        if job.updates:
            self.table.effects.append(Release(job.execution_id))
