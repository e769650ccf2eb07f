"""The compensations that runs have registered.

A compensation is a row until it is due, and then a child like any other, so it needs no replay. A run that fails first
waits for its children to end, and then runs its compensations one by one, newest first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dida.protocols.wire.flows import CallOptions
from dida.protocols.wire.options import SingleRunOptions, options_of, sent
from dida.protocols.wire.run_ids import undo_id
from dida.scheduler.ledger.lifecycle import Lifecycle
from dida.scheduler.ledger.store.rows import COMPENSATING, DEFAULT_QUEUE, ENDED, FAILED, Job, PendingCompensation
from dida.scheduler.ledger.store.slices import for_each, in_order, slices


class Compensations:
    """Keeps compensations until they are due, starts them in order, and remembers those that have failed."""

    def __init__(self, jobs: Lifecycle, apply_task_queue: Callable[[Job], None]) -> None:
        self._apply_task_queue = apply_task_queue
        self._jobs, self._table, self._families = jobs, jobs.table, jobs.families
        self.pending: dict[str, dict[str, list[PendingCompensation]]] = {}
        """The compensations that are not due yet, oldest first.

        They are keyed by the id of the run that owns them, and then by their `origin` (see `register`).
        """
        self.failed: dict[str, dict[Job, None]] = {}
        """Maps a run's id to the failed compensations among its descendants."""
        self._number = 0

    def load(self) -> Iterator[None]:
        """Index the stored rows, and find the compensations that have failed."""
        for rows in slices((yield from in_order(self._table[PendingCompensation].values(), lambda row: row.number))):
            for row in rows:
                self.pending.setdefault(row.owner, {}).setdefault(row.origin, []).append(row)
                self._number = row.number
            yield
        yield from for_each(self._jobs.all.values(), self.note_failure)

    def register(self, owner: Job, origin: str, row: PendingCompensation) -> None:
        """Store a pending compensation for the run `owner`.

        `origin` is the id of the call that registers it, or the compensation's own id if the flow registers it
        directly.
        """
        self._number += 1
        row.owner, row.origin, row.number = owner.id, origin, self._number
        self.pending.setdefault(owner.id, {}).setdefault(origin, []).append(row)
        self._table.put(row)

    def pass_to_parent(self, job: Job) -> None:
        """Pass the compensations of a successful run to its parent."""
        self.take_from_superseded(job, job)
        rows = [row for rows in self.pending.pop(job.id, {}).values() for row in rows]
        if not job.parent or job.undoing:
            for row in rows:
                self._table.remove(row)
            return
        if job.undo:
            inherited = sent(SingleRunOptions).keys() - {"deadline", *job.undo_unset}
            options = CallOptions(**{name: job.option(name) for name in inherited})
            id = undo_id(job.id, job.id_scheme, *job.undo)
            rows.append(
                PendingCompensation(id, *job.undo, options_of(options)["queue"], options=options, call=job.undo_call)
            )
        heir = self._jobs.all.get(job.parent, job)  # the parent of an unwanted call may be long gone
        for row in rows:
            self._jobs.sensitivity.pass_on(job, row)
            self.register(heir, job.id, row)
        if job.unwanted:
            self.start_all(heir, job.id)

    def take_from_superseded(self, heir: Job, job: Job) -> None:
        """Give `heir` the compensations of the superseded workflows below `job`, before those are cancelled.

        Otherwise the compensations would undo the work of the workflows that have replaced them.
        """
        for child in self._families.children.get(job.id, ()):
            if not child.is_superseded:
                continue
            for rows in self.pending.pop(child.id, {}).values():
                for row in rows:
                    self._jobs.sensitivity.pass_on(child, row)
                    self.register(heir, row.id, row)
            self.take_from_superseded(heir, child)

    def begin(self, job: Job, outcome: str) -> None:
        """Put a run into the compensating phase, after which it ends with the phase `outcome`."""
        job.outcome = outcome
        self._jobs.backlogs[job.queue].release(job)
        self._jobs.enter(job, COMPENSATING)

    def advance(self, job: Job) -> None:
        """Once a compensating run has no open children, start its next compensation or finish it."""
        if job.phase != COMPENSATING or job.id in self._families.children:
            return
        if job.id not in self.pending:
            self._jobs.finish(job, job.outcome)
            return
        if not job.compensated:
            job.compensated = True
            self._table.put(job)
        self._start(job, next(reversed(self.pending[job.id])))

    def start_all(self, owner: Job, origin: str) -> None:
        """Queue all pending compensations that the call `origin` has registered, newest first."""
        due = 0.0
        while origin in self.pending.get(owner.id, ()):
            due = self._start(owner, origin, due)

    def _start(self, owner: Job, origin: str, after: float = 0.0) -> float:
        """Queue the newest pending compensation that the call `origin` has registered.

        Return the time when the compensation is due, or 0 if it is due at once. If `after` is given, the due time is
        later than `after`.
        """
        rows = self.pending[owner.id]
        self._table.remove(row := rows[origin].pop())
        if not rows[origin]:
            del rows[origin]
        if not rows:
            del self.pending[owner.id]
        queue = row.queue if row.queue in self._jobs.backlogs else DEFAULT_QUEUE
        options = row.options or CallOptions()
        job = Job(row.id, row.input, (row.operator,), call=row.call, undoing=True, serial=True, owner=owner.id)
        if source := self._jobs.all.get(origin):  # release 0.6 has stored the row without the mark
            self._jobs.sensitivity.pass_on(source, job)
        job.set_options(options, owner)
        job.queue, delay = queue, options_of(options)["delay"]
        job.not_before = max(self._jobs.environment.wall() + delay if delay else 0.0, after and after + 0.001)
        job.code = owner.code
        self._apply_task_queue(job)
        job.queue_key = "" if self._would_deadlock(owner, job.queue, job.queue_key) else job.queue_key
        self._jobs.add_child(owner, job)
        return job.not_before

    def _would_deadlock(self, owner: Job, queue: str, key: str) -> bool:
        """Return True if a compensation of the run `owner` could wait forever for a queue's concurrency key.

        A deadlock is assumed if `owner` or an ancestor holds the key. It is also assumed if the key's holder is waiting
        for `owner` or an ancestor. The result is False if the queue has `per_key_rate` but no `per_key`.
        """
        backlogs = self._jobs.backlogs
        if backlogs[queue].settings.per_key_rate and not backlogs[queue].settings.per_key:
            return False  # no holder blocks it, and without its key it would escape the rate
        waiting, own = list(backlogs[queue].holding(key)), set(self._families.lineage(owner))
        seen_runs, seen_keys = set[Job](), {(queue, key)}
        while waiting:
            if (job := waiting.pop()) in own:
                return True
            if job in seen_runs:
                continue
            seen_runs.add(job)
            if job not in backlogs[job.queue].queued and job not in backlogs[job.queue].delayed:
                waiting += self._families.children_of(job)
            elif (job.queue, job.queue_key) not in seen_keys:
                seen_keys.add((job.queue, job.queue_key))
                waiting += backlogs[job.queue].holding(job.queue_key)
        return False

    def note_failure(self, job: Job) -> None:
        """If a run is a failed compensation, list it under each of its ancestors."""
        if job.undoing and job.failure and job.phase in ENDED:
            for each in self._families.lineage(self._jobs.all.get(job.parent)):
                self.failed.setdefault(each.id, {})[job] = None

    def is_own_failure(self, job: Job) -> bool:
        """Return True if a compensation has failed although its outermost flow has not.

        The compensation is then reported as a separate failure.
        """
        if not (job.undoing and job.phase == FAILED):
            return False
        root = self._jobs.all.get(self._families.root(job))
        return root is None or (root.outcome if root.phase == COMPENSATING else root.phase) != FAILED

    def clear_failure(self, job: Job) -> None:
        """Stop listing a run as a failed compensation."""
        for each in self._families.lineage(self._jobs.all.get(job.parent)) if job.undoing else ():
            self.failed.get(each.id, {}).pop(job, None)
            if not self.failed.get(each.id):
                self.failed.pop(each.id, None)

    def forget(self, job: Job) -> None:
        """Drop what is known about a run that is no longer kept."""
        self.clear_failure(job)
        self.failed.pop(job.id, None)
