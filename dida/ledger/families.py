"""Runs that have children, and the compensations that they owe.

A compensation is a row until it is due, and then a child like any other, so it needs no replay. A run that fails first
waits for its children to end, and then runs its compensations one by one, newest first.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice

from dida.chains.run_ids import computed
from dida.errors import BadRequest
from dida.ledger.effects import Interrupt
from dida.ledger.jobs import Jobs
from dida.ledger.queues import Backlog
from dida.ledger.rows import COMPENSATING, DEFAULT_QUEUE, DONE, ENDED, Job, PendingCompensation
from dida.wire.flows import CallOptions

MAX_PURGED = 50_000
"""The most runs that one request purges: more would hold up the heartbeat."""


class Families(Jobs):
    """Adds children and compensations to the jobs."""

    def _load(self) -> None:
        self.children: dict[str, dict[Job, None]] = {}
        """The open ones, by parent."""
        self.debts: dict[str, dict[str, list[PendingCompensation]]] = {}
        """By owner and origin, oldest first."""
        self._debt_number = 0
        for debt in sorted(self.table[PendingCompensation].values(), key=lambda debt: debt.number):
            self.debts.setdefault(debt.owner, {}).setdefault(debt.origin, []).append(debt)
            self._debt_number = debt.number
        self.unpaid: dict[str, dict[Job, None]] = {}
        """The failed compensations, under each of their ancestors."""
        for job in self.all.values():
            if job.undoing and job.failure and job.phase in ENDED:
                self._mark_unpaid(job, True)
        super()._load()

    def _mark_unpaid(self, job: Job, unpaid: bool) -> None:
        for each in self.lineage(self.all.get(job.parent)):
            failed = self.unpaid.setdefault(each.id, {})
            failed[job] = None
            if not unpaid:
                del failed[job]
            if not failed:
                del self.unpaid[each.id]

    def _revive(self, job: Job) -> None:
        self._mark_unpaid(job, False)
        super()._revive(job)

    def _dropped(self, job: Job) -> None:
        if job.undoing:
            self._mark_unpaid(job, False)
        self.unpaid.pop(job.id, None)
        super()._dropped(job)

    def lineage(self, job: Job | None) -> Iterator[Job]:
        """Yield a job and its ancestors."""
        while job is not None:
            yield job
            job = self.all.get(job.parent)

    def scheduled_at(self, job: Job) -> float:
        """Return the time of the schedule that a job or its outermost ancestor stands for; 0 if there is none."""
        return next((each.not_before for each in self.lineage(job) if each.schedule), 0.0)

    def root(self, job: Job) -> str:
        """Return the id of a job's outermost ancestor, or its own."""
        *_, top = self.lineage(job)
        return top.parent or top.id

    def _opened(self, job: Job) -> None:
        if job.parent:
            self.children.setdefault(job.parent, {})[job] = None
        super()._opened(job)

    def _adopt(self, parent: Job, child: Job) -> None:
        child.parent, child.code, child.traceparent = parent.id, parent.code, parent.traceparent
        child.application = child.application or parent.application
        self.add(child)

    def _owe(self, owner: Job, origin: str, debt: PendingCompensation) -> None:
        self._debt_number += 1
        debt.owner, debt.origin, debt.number = owner.id, origin, self._debt_number
        self.debts.setdefault(owner.id, {}).setdefault(origin, []).append(debt)
        self.table.put(debt)

    def _pay(self, owner: Job, origin: str, after: float = 0.0) -> float:
        """Queue the newest compensation of that origin, later than the time `after`. Return when it is due, or 0."""
        debts = self.debts[owner.id]
        self.table.remove(debt := debts[origin].pop())
        if not debts[origin]:
            del debts[origin]
        if not debts:
            del self.debts[owner.id]
        queue = debt.queue if debt.queue in self.backlogs else DEFAULT_QUEUE
        options = debt.options or CallOptions()
        job = Job(debt.id, debt.input, (debt.operator,), queue=queue, call=debt.call, deadline=options.deadline)
        job.undoing, job.serial, job.owner, job.application = True, True, owner.id, options.application
        job.priority = owner.priority if options.priority is None else options.priority
        job.not_before = max(self.around.wall() + options.delay if options.delay else 0.0, after and after + 0.001)
        job.queue_key = "" if self._would_deadlock(owner, queue, options.queue_key) else options.queue_key
        self._adopt(owner, job)
        return job.not_before

    def _pay_all(self, owner: Job, origin: str) -> None:
        due = 0.0
        while origin in self.debts.get(owner.id, ()):
            due = self._pay(owner, origin, due)

    def _would_deadlock(self, owner: Job, queue: str, key: str) -> bool:
        """Return True if a key is held by the owner's own lineage, or by a run that waits for that."""
        waiting, own, seen = list(self.backlogs[queue].holding(key)), set(self.lineage(owner)), set[Job]()
        while waiting:
            if (job := waiting.pop()) in own:
                return True
            if job not in seen:
                seen.add(job)
                backlog = self.backlogs[job.queue]
                waiting += backlog.holding(job.queue_key) if job in backlog.queued else self.children.get(job.id, ())
        return False

    def _disown(self, parent: Job, id: str) -> None:
        """Cancel a call whose result nobody wants, and undo it at once if it succeeds or has succeeded."""
        self._pay_all(parent, id)
        if (child := self.all.get(id)) and child.phase not in ENDED and not child.undoing:
            child.unwanted = True
            self.table.put(child)
            self._cancel(child)

    def _disown_all(self, parent: Job) -> None:
        for child in list(self.children.get(parent.id, ())):
            self._disown(parent, child.id)

    def _interrupt(self, job: Job) -> None:
        """Let the step end by itself if a compensation may follow, which must not race it."""
        near = chain(self.lineage(job), islice(self.children.get(job.parent, ()), 100))
        gently = any(each.undo or each.id in self.debts for each in near)
        self.table.effects.append(Interrupt(job.child, gently))

    def _is_immune(self, job: Job) -> bool:
        return any(each.undoing for each in self.lineage(job))

    def cancel(self, job: Job) -> bool:
        if job.phase not in ENDED and self._is_immune(job):
            raise BadRequest(f"run {job.id} belongs to a compensation, which cannot be cancelled")
        return super().cancel(job)

    def purge(self, backlog: Backlog) -> int:
        """Cancel the queued runs of a queue, except compensations, and return their number."""
        jobs = list(islice((job for job in backlog.queued if not (job.began or self._is_immune(job))), MAX_PURGED))
        for job in jobs:
            self.cancel(job)
        return len(jobs)

    def _end(self, job: Job, phase: str) -> None:
        if phase == DONE:
            self._bequeath(job)
            self._disown_all(job)
            for child in self.children.pop(job.id, ()) if job.parent else ():  # its compensations must wait for them
                child.parent = job.parent
                self.children[job.parent][child] = None
                self.table.put(child)
        if phase == DONE or not (job.id in self.children or job.id in self.debts):
            self._finish(job, phase)
            return
        self._wind_up(job, phase)
        for child in list(self.children.get(job.id, ())):
            if not child.undoing:
                self.cancel_child(child)
        self._compensate(job)

    def cancel_child(self, child: Job | None) -> None:
        """Cancel a run on behalf of its parent."""
        if child is not None and child.phase not in ENDED:
            self._cancel(child)

    def _wind_up(self, job: Job, outcome: str) -> None:
        job.outcome = outcome
        self.backlogs[job.queue].release(job)
        self._enter(job, COMPENSATING)

    def _bequeath(self, job: Job) -> None:
        """Pass the compensations of a successful run to its parent."""
        debts = [debt for debts in self.debts.pop(job.id, {}).values() for debt in debts]
        if not job.parent or job.undoing:
            for debt in debts:
                self.table.remove(debt)
            return
        if job.undo:
            options = CallOptions(job.queue, job.queue_key, job.priority, job.delay, application=job.application)
            id = computed(f"{job.id} undo", "", (), "")
            debts.append(PendingCompensation(id, *job.undo, job.queue, options=options, call=job.undo_call))
        heir = self.all.get(job.parent, job)  # the parent of an unwanted call may be long gone
        for debt in debts:
            self._owe(heir, job.id, debt)
        if job.unwanted:
            self._pay_all(heir, job.id)

    def _compensate(self, job: Job) -> None:
        if job.phase != COMPENSATING or job.id in self.children:
            return
        if job.id not in self.debts:
            self._finish(job, job.outcome)
            return
        if not job.compensated:
            job.compensated = True
            self.table.put(job)
        self._pay(job, next(reversed(self.debts[job.id])))

    def _finish(self, job: Job, phase: str) -> None:
        super()._end(job, phase)
        if not job.parent:
            return
        del self.children[job.parent][job]
        if not self.children[job.parent]:
            del self.children[job.parent]
        if job.undoing and phase != DONE:
            self._mark_unpaid(job, True)
        if parent := self.all.get(job.parent):
            self._on_child(parent, job)

    def _on_child(self, parent: Job, child: Job) -> None:
        self._compensate(parent)

    def _failed_compensations(self, job: Job) -> list[Job]:
        """Return those of an ended run. Raises BadRequest if there are none."""
        failed = [each for each in self.unpaid.get(job.id, ()) if each.id in self.all]
        if not failed:
            raise BadRequest(f"run {job.id} was compensated, and has no failed compensation to retry: start a new run")
        return failed

    def _retry_compensations(self, job: Job, fresh: bool) -> None:
        """Run the failed compensations of an ended run again; it then ends as it did before."""
        for each in self._failed_compensations(job):
            self._mark_unpaid(each, False)
            each.parent = each.owner = job.id
            self._requeue(each, fresh)
        self._revive(job)
        self._wind_up(job, job.phase)
        self._opened(job)
