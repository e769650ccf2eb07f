"""Atomic inline steps that a worker has run ahead (`dida.chains.worker.run_ahead`), until their batch is committed.

Their writes share that commit with one segment of the flow's history, which has their calls and results and nothing
else. The flow gets no turn meanwhile, and what it has commanded after the last result waits, so dropping the steps only
takes emptying that segment. The flow is then replayed, and its call runs like any other inline step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping

import msgspec
from attrs import Factory, define

from dida.chains.records import Step
from dida.chains.run_ids import call_id
from dida.ledger import inline
from dida.ledger.effects import CommittedStep, LedgerEffect
from dida.ledger.flows import Session
from dida.ledger.history import digest
from dida.ledger.jobs import Jobs
from dida.ledger.rows import DONE, Entry, Job, RecordedCommand, Segment
from dida.ledger.table import Writes
from dida.timestamps import Timestamp
from dida.versions import Version
from dida.wire.flows import AtomicSteps, RunAhead, Turned

BACKOFF = 1.0
"""Seconds for which no run of a flow runs ahead once its keys are contended."""
CONFLICT_COST, MAX_DEBT = 3, 30
"""A conflict wastes as much as so many commits save. Keys count as contended when the waste is that far ahead."""
ROW_BYTES = 300
"""What a step may add to a batch besides its texts."""


@define(eq=False)
class Proposal:
    """The steps of one turn. Once they are in a batch, `rows` has their segment."""

    job: Job
    session: Session
    steps: AtomicSteps
    rows: Writes = Factory(dict)
    segment: Segment | None = None

    @property
    def keys(self) -> set[str]:
        """The users' keys that it checks or writes."""
        return self.steps.checks.keys() | self.steps.writes.keys()

    def conflicts(self, checks: Mapping[str, Version | None], written: set[str]) -> bool:
        """Return True if it cannot share a batch with those checks and writes. Only equal reads of a key can."""
        differs = any(checks.get(key, version) != version for key, version in self.steps.checks.items())
        return differs or not (written.isdisjoint(self.keys) and checks.keys().isdisjoint(self.steps.writes))


class Proposals:
    """`resume` takes what a flow has commanded after its committed steps. `after` is the ledger's timestamp."""

    def __init__(
        self,
        jobs: Jobs,
        after: Timestamp,
        depend: Callable[[Timestamp], None],
        resume: Callable[[Job, Session, Turned], None],
    ) -> None:
        self.open: dict[Job, Proposal] = {}
        self._jobs, self._flows = jobs, jobs.flows
        self._after, self._depend, self._resume = after, depend, resume
        self._contended: dict[str, float] = {}
        """By the name of a flow, when its runs may run ahead again."""
        self._waste: Counter[str] = Counter()

    def permit(self, job: Job, session: Session) -> RunAhead | None:
        """Return what a worker needs to run ahead in the flow's next turn; None if it must not."""
        jobs, history = self._jobs, self._flows.histories[job.id]
        if not jobs.environment.shared_commits or jobs.crowded or job.fresh or job.idle_retry or history.spare:
            return None
        if len(history.commands) <= history.dropped_at or not inline.has_slot(jobs, job, job, len(history.commands)):
            return None
        if job in self._flows.interrupted or jobs.environment.now() < self._contended.get(job.operator, 0.0):
            return None
        return RunAhead(job.generation, session.commands, dict(self._after), job.traceparent)

    def add(self, job: Job, session: Session, steps: AtomicSteps) -> None:
        """Keep steps for the next batch."""
        self.open[job] = Proposal(job, session, steps)

    def take(self, bytes: int, keys: int) -> list[Proposal]:
        """Record the steps that still hold and fit in that room, and drop the others. Call it right after a flush."""
        taken: list[Proposal] = []
        dropped: dict[Proposal, bool] = {}
        checks: dict[str, Version | None] = {}
        written: set[str] = set()
        for it in self.open.values():
            size = len(msgspec.json.encode(it.steps, enc_hook=str)) * 2 + ROW_BYTES * len(it.steps.steps)
            conflict = it.conflicts(checks, written)
            if conflict or size > bytes or len(it.keys) + 2 > keys or not self._holds(it):
                dropped[it] = conflict
                continue
            bytes, keys = bytes - size, keys - len(it.keys) - 2
            checks |= it.steps.checks
            written.update(it.steps.writes)
            self._record(it)
            taken.append(it)
        for it, conflict in dropped.items():  # only now, so that the flushes above have nothing but segments
            self._drop(it, conflict)
        return taken

    def _holds(self, it: Proposal) -> bool:
        """Return True if nothing has happened to the flow since its turn, and it waits for nothing else."""
        jobs, job, session = self._jobs, it.job, it.session
        if self._flows.sessions.get(job) is not session or jobs.crowded or not inline.is_free(jobs, job):
            return False
        history = self._flows.histories[job.id]
        is_current = (session.events, session.commands) == (len(history.events), len(history.commands))
        return is_current and not history.open and not self._flows.is_full(job)

    def _record(self, it: Proposal) -> None:
        job, history = it.job, self._flows.histories[it.job.id]
        entries: list[Entry] = []
        for number, step in enumerate(it.steps.steps, len(history.commands)):
            start, run = round(step.result.time - step.ms / 1000, 6), call_id(job.id, job.generation, number)
            entries += RecordedCommand("call", start, step.call.name, digest(step.call.value), run), step.result
        it.segment = history.propose(entries)
        it.rows, _ = self._jobs.table.flush()
        self._depend(it.steps.after)

    def settle(self, taken: list[Proposal], committed: Collection[Proposal]) -> list[LedgerEffect]:
        """Let the flows of a batch go on, now that its outcome is known. Return the effects of the committed steps."""
        effects: list[LedgerEffect] = []
        for it in taken:
            assert it.segment is not None
            job, session, history = it.job, it.session, self._flows.histories[it.job.id]
            if it not in committed:
                history.withdraw(it.segment)
                self._drop(it, conflict=True)
                continue
            del self.open[job]
            history.confirm()
            if job.operator in self._waste:
                self._waste -= Counter([job.operator])
            effects += (CommittedStep(child) for child in self._children(it))
            count = len(it.steps.steps)
            session.turns, session.events = session.turns + count, session.events + count
            session.commands += count
            if self._flows.sessions.get(job) is session:
                self._resume(job, session, it.steps.then)
        return effects

    def _children(self, it: Proposal) -> list[Job]:
        """Return the steps as the runs that they stand for, for metrics and traces."""
        job, children = it.job, []
        for each in it.steps.steps:
            self._jobs.warn(job, each.warnings)
            call = self._flows.histories[job.id].commands[each.result.target]
            child = Job(call.run, each.call.value, (call.name,), start=call.time, parent=job.id, phase=DONE)
            child.began, child.ended, child.code = call.time, each.result.time, job.code
            child.application, child.traceparent = job.application, job.traceparent
            child.steps = (Step(call.name, it.session.worker, each.result.value, each.ms, call.time),)
            children.append(child)
        return children

    def _drop(self, it: Proposal, conflict: bool) -> None:
        job, flows, now = it.job, self._flows, self._jobs.environment.now()
        del self.open[job]
        self._waste[job.operator] += CONFLICT_COST * conflict
        if self._waste[job.operator] > MAX_DEBT:
            self._waste[job.operator] = MAX_DEBT - CONFLICT_COST
            self._contended = {name: until for name, until in self._contended.items() if until > now}
            self._contended[job.operator] = now + BACKOFF
        if flows.sessions.get(job) is it.session:
            del flows.sessions[job]
            flows.histories[job.id].dropped_at = len(flows.histories[job.id].commands)
        flows.review(job)
