"""Lets a step that is waiting for other runs (a *waiter*) lend its slot to one of them at a time.

The borrower starts ahead of the backlog, and beyond the default size of its queue. Its worker gives it a thread beyond
the limit while another one is idle in such a wait. Everything else that holds a run back applies to it as usual
(`Backlog.start_early`). So if a step holds the slot or key that the awaited run needs, and lacks a thread, the loan
goes to that step.

A borrower may itself wait and lend, so a slot has at most 1 + MAX_DEPTH threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import islice
from typing import NamedTuple

from dida.protocols.wire.chains import Holding
from dida.scheduler.core.stopping_workers import StoppingWorkers
from dida.scheduler.core.waits import MAX_EXAMINED_RUNS, OpenRun, Waits
from dida.scheduler.executions import placement
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.store.rows import Job

MAX_DEPTH = 8
"""The limit on nested loans of one slot. Loans nest when a borrower lends the slot to yet another run."""


class Loan(NamedTuple):
    """A slot that a waiting step has lent to another run.

    `depth` counts the nested loans of this slot. It is 1 if the lender has not borrowed the slot itself.
    """

    lender: ExecutionRecord
    borrower: OpenRun
    depth: int


class Loans:
    """Tracks which waiting steps have lent their slots, and to which runs.

    A new leader starts with no loans. The workers then report their waiting steps again.
    """

    def __init__(self, waits: Waits, stopping: StoppingWorkers) -> None:
        self.offers: dict[ExecutionRecord, None] = {}
        """The steps that are waiting for a queued run, and offer their slot so that it can start."""
        self.active: set[ExecutionRecord] = set()
        """The waiters that have made a loan since the last search for deadlocks."""
        self._waits = waits
        self._stopping = stopping
        self._by_borrower: dict[str, Loan] = {}
        self._by_lender: dict[ExecutionRecord, Loan] = {}

    def on_waiting(self, waiters: list[ExecutionRecord]) -> None:
        """Try to lend each waiting step's slot to a run that the step is waiting on.

        A step that is already launched but lacks a thread gets the slot at once. If an awaited run is still queued, the
        waiter is added to `offers`.
        """
        slot_holders = cache(self._slot_holders)
        for waiter in waiters:
            awaited = self._candidates(waiter)
            if self._lend_to_step(waiter, awaited):
                continue
            queued = [run for run in awaited if isinstance(run, Job) and self._waits.execution_of(run) is None]
            if queued:
                self._lend_to_step(waiter, self._holders(queued, slot_holders))
                self.offers[waiter] = None  # the awaited run gets the slot or the key that the holder frees

    def _lend_to_step(self, waiter: ExecutionRecord, runs: Iterable[OpenRun]) -> bool:
        """Lend a waiter's slot to the first of `runs` that needs it, and return True if there was one.

        A run needs the slot if its step is already launched, but cannot execute without the loan.
        """
        for run in runs:
            execution = self._waits.execution_of(run)
            if execution is None or self.lender_of(run.id):
                continue
            if self._lacks_thread(execution):
                self._lend(waiter, run)
                return True
            if (execution.unassigned or execution.redispatch_reason) and run in self._stopping.last_resorts:
                placement.withdraw(self._waits.executions, execution)
                self._lend(waiter, run)
                return True
        return False

    def _lacks_thread(self, execution: ExecutionRecord | None) -> bool:
        return (
            execution is not None
            and execution.queued is not None
            and not self._waits.executions.pools.is_needed_by(execution)
        )

    def _holders(self, queued: list[Job], slot_holders: Callable[[str], list[Job]]) -> Iterator[OpenRun]:
        """Yield runs that keep the `queued` runs from starting.

        These are the holders of their queue keys, and the runs that fill a queue's `concurrency` limit but have no
        thread yet. A workflow holds its key until its calls have finished, so those calls are yielded too, up to a
        limit.
        """
        for job in queued:
            yield from islice(self._waits.with_calls(self._key_holders(job)), MAX_EXAMINED_RUNS)
            yield from slot_holders(job.queue)

    def _key_holders(self, job: Job) -> list[Job]:
        jobs = self._waits.jobs
        if jobs is None or not jobs.backlogs[job.queue].is_due(job):
            return []
        return list(jobs.backlogs[job.queue].key_holders(job))

    def _slot_holders(self, queue: str) -> list[Job]:
        """Return the runs that occupy a full queue's slots while they are still waiting for a thread.

        Only a queue with its own `concurrency` setting counts, because a loan cannot exceed that limit.
        """
        assert self._waits.jobs is not None
        backlog = self._waits.jobs.backlogs[queue]
        if not (backlog.settings.concurrency and backlog.is_full):
            return []
        holders = [job for job in backlog.running if self._lacks_thread(self._waits.execution_of(job))]
        return sorted(holders, key=lambda job: job.number)

    def start_borrowers(self, room: int, now: float) -> Iterator[Job]:
        """Lend the offered slots to queued runs, and yield each run that can now start.

        The caller must launch each run before it takes the next one.
        """
        jobs = self._waits.jobs
        if jobs is None or jobs.halted or not self.offers:
            return
        last_resorts = self._stopping.last_resorts
        for waiter in list(self.offers):
            if self._is_lending(waiter):
                continue
            due = self._due_for(waiter, jobs)
            if not due:
                del self.offers[waiter]
            for awaited in due:
                if job := jobs.backlogs[awaited.queue].start_early(awaited, room, now, awaited in last_resorts):
                    self._lend(waiter, job)
                    yield job
                    break

    def _due_for(self, waiter: ExecutionRecord, jobs: Jobs) -> list[Job]:
        """Return the queued runs that are ready to start and would help a waiting step to continue.

        The runs that the step needs come first. Such a run may be blocked by a workflow that holds the same queue key.
        The calls of that workflow come next.
        """
        needed = [run for run in self._candidates(waiter) if isinstance(run, Job)]
        workflows = (holder for job in needed for holder in self._key_holders(job) if holder.flow)
        calls = [run for run in islice(self._waits.with_calls(workflows), MAX_EXAMINED_RUNS) if isinstance(run, Job)]
        return [job for job in (*needed, *calls) if jobs.backlogs[job.queue].is_due(job)]

    def lender_of(self, id: str) -> ExecutionRecord | None:
        """Return the step whose slot a run has borrowed."""
        loan = self._by_borrower.get(id)
        return loan.lender if loan is not None and self._is_in_use(loan) else None

    def borrowers_in(self, report: Holding) -> list[str]:
        """Return the ids of the steps in a worker's report that have borrowed a slot, but have no thread yet."""
        if not self._by_borrower:
            return []
        queued = (self._waits.executions.get(id) for id, _, is_queued in report.steps if is_queued)
        return [run.id for run in queued if run is not None and self.lender_of(run.public_id)]

    def depth_of(self, run: ExecutionRecord) -> int:
        """Return the number of loans through which a step has got its slot, or 0 if the slot is its own."""
        loan = self._by_borrower.get(run.public_id)
        return loan.depth if loan else 0

    def expire(self) -> None:
        """Forget the loans whose slot has been returned, and the pending offers from steps that have finished."""
        for waiter in [each for each in self.offers if not self._waits.is_open(each)]:
            del self.offers[waiter]
        for loan in list(self._by_borrower.values()):
            if not self._is_in_use(loan):
                self._remove(loan)

    def _candidates(self, waiter: ExecutionRecord) -> list[OpenRun]:
        """Return the runs to which a waiter may lend its slot now."""
        if self._is_lending(waiter) or not self._waits.is_open(waiter) or self.depth_of(waiter) >= MAX_DEPTH:
            return []
        return [run for run in self._waits.needed_by(waiter) if not self.lender_of(run.id)]

    def _is_lending(self, waiter: ExecutionRecord) -> bool:
        loan = self._by_lender.get(waiter)
        return loan is not None and self._is_in_use(loan)

    def _lend(self, lender: ExecutionRecord, borrower: OpenRun) -> None:
        if earlier := self._by_lender.get(lender):
            self._remove(earlier)
        if earlier := self._by_borrower.get(borrower.id):
            self._remove(earlier)
        loan = Loan(lender, borrower, self.depth_of(lender) + 1)
        self._by_lender[lender] = self._by_borrower[borrower.id] = loan
        self.offers.pop(lender, None)
        self.active.add(lender)

    def _remove(self, loan: Loan) -> None:
        del self._by_lender[loan.lender], self._by_borrower[loan.borrower.id]

    def _is_in_use(self, loan: Loan) -> bool:
        run, jobs = loan.borrower, self._waits.jobs
        if isinstance(run, ExecutionRecord):
            return self._waits.is_open(run)
        backlog = jobs.backlogs.get(run.queue) if jobs else None
        if backlog is None or run not in backlog.started:
            return False
        return run in backlog.running or (
            run.execution_id in self._waits.executions.of_jobs and run in self._stopping.last_resorts
        )
