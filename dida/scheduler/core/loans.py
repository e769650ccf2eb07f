"""Lets a step that is waiting for other runs lend its slot to one of them at a time.

The borrower starts ahead of the backlog, and beyond the default size of its queue. Its worker gives it a thread beyond
the limit while another one is idle in such a wait. Everything else that holds a run back applies to it as usual
(`Backlog.start_early`). A borrower may wait and lend in its turn, so a slot has at most 1 + MAX_DEPTH threads.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from dida.protocols.wire.chains import Holding
from dida.scheduler.core.stopping_workers import StoppingWorkers
from dida.scheduler.core.waits import OpenRun, Waits
from dida.scheduler.ledger.store.rows import Job
from dida.scheduler.runs import placement
from dida.scheduler.runs.run_record import RunRecord

MAX_DEPTH = 8
"""How often a slot may be passed on."""


class Loan(NamedTuple):
    """`depth` is 1 if the lender has a slot of its own."""

    lender: RunRecord
    borrower: OpenRun
    depth: int


class Loans:
    """The loans of one scheduler. A new leader begins without any, and hears of the waits again."""

    def __init__(self, waits: Waits, stopping: StoppingWorkers) -> None:
        self.offers: dict[RunRecord, None] = {}
        """The waiters that have a slot to lend, and await a queued run."""
        self.active: set[RunRecord] = set()
        """The waiters that have made a loan since the last search for deadlocks."""
        self._waits = waits
        self._stopping = stopping
        self._by_borrower: dict[str, Loan] = {}
        self._by_lender: dict[RunRecord, Loan] = {}

    def on_waiting(self, waiter: RunRecord) -> None:
        """Lend a waiter's slot to a step that lacks a thread, or else offer it to the queues."""
        for run in self._candidates(waiter):
            execution = self._waits.execution_of(run)
            if execution is None:
                self.offers[waiter] = None
            elif execution.queued is not None and not self._waits.runs.pools.is_needed_by(execution):
                self._lend(waiter, run)
                return
            elif (execution.unassigned or execution.redispatch_reason) and run in self._stopping.last_resorts:
                placement.withdraw(self._waits.runs, execution)
                self._lend(waiter, run)
                return

    def start_borrowers(self, room: int, now: float) -> Iterator[Job]:
        """Yield the queued runs that start now in a borrowed slot. The caller must launch each before the next."""
        jobs = self._waits.jobs
        if jobs is None or jobs.halted or not self.offers:
            return
        last_resorts = self._stopping.last_resorts
        for waiter in list(self.offers):
            due = [it for it in self._candidates(waiter) if isinstance(it, Job) and jobs.backlogs[it.queue].is_due(it)]
            if not due:
                del self.offers[waiter]
            for awaited in due:
                if job := jobs.backlogs[awaited.queue].start_early(awaited, room, now, awaited in last_resorts):
                    self._lend(waiter, job)
                    yield job
                    break

    def lender_of(self, id: str) -> RunRecord | None:
        """Return the step whose slot a run has borrowed."""
        loan = self._by_borrower.get(id)
        return loan.lender if loan is not None and self._is_in_use(loan) else None

    def borrowers_in(self, report: Holding) -> list[str]:
        """Return the steps of a worker's snapshot that have a borrowed slot, but no thread yet."""
        if not self._by_borrower:
            return []
        queued = (self._waits.runs.get(id) for id, _, is_queued in report.steps if is_queued)
        return [run.id for run in queued if run is not None and self.lender_of(run.public_id)]

    def depth_of(self, run: RunRecord) -> int:
        """Return how often a step's slot has been passed on."""
        loan = self._by_borrower.get(run.public_id)
        return loan.depth if loan else 0

    def expire(self) -> None:
        """Forget the loans whose slot has been returned, and the offers of steps that have ended."""
        for waiter in [each for each in self.offers if not self._waits.is_open(each)]:
            del self.offers[waiter]
        for loan in list(self._by_borrower.values()):
            if not self._is_in_use(loan):
                self._remove(loan)

    def _candidates(self, waiter: RunRecord) -> list[OpenRun]:
        """Return the runs to which a waiter may lend its slot now."""
        loan = self._by_lender.get(waiter)
        if loan is not None and self._is_in_use(loan):
            return []
        if not self._waits.is_open(waiter) or self.depth_of(waiter) >= MAX_DEPTH:
            return []
        return [run for run in self._waits.needed_by(waiter) if not self.lender_of(run.id)]

    def _lend(self, lender: RunRecord, borrower: OpenRun) -> None:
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
        if isinstance(run, RunRecord):
            return self._waits.is_open(run)
        backlog = jobs.backlogs.get(run.queue) if jobs else None
        if backlog is None or run not in backlog.started:
            return False
        return run in backlog.running or (run.child in self._waits.runs.children and run in self._stopping.last_resorts)
