"""The leader's work: gives the ledger its inputs, and performs what each committed batch allows."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from attrs import Factory, define
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from dida import errors
from dida.chains.activity import Activity
from dida.chains.messages import CancelStep, ReportTo
from dida.chains.run_record import RunRecord
from dida.chains.runs import Runs
from dida.client.operations import epoch_of
from dida.errors import BadRequest, DidaError, LostUpdate, UnknownOutcome
from dida.ledger.children import Children
from dida.ledger.effects import Changed, Interrupt, Launch, Release
from dida.ledger.leadership import POLL
from dida.ledger.ledger import Ledger
from dida.ledger.rows import DONE, ENDED, FAILED, QUEUED
from dida.ledger.signals import is_unread
from dida.ledger.table import Table
from dida.ledger.views import Views
from dida.metrics import Metric, gauge
from dida.scheduler.dispatch import Dispatch
from dida.scheduler.election import Election, NotLeading
from dida.scheduler.journals import Journals
from dida.scheduler.results import Results
from dida.scheduler.routing import repeatable
from dida.scheduler.turns import TurnSender
from dida.scheduler.workers import Workers
from dida.timestamps import Timestamp, covers
from dida.wire.durable import ListQueues, Retry, Signal
from dida.wire.messages import DEFAULT_DEADLINE, Ok, Reply, Request
from dida.wire.runs import GOING_ON, Run

VERDICT = 1.0
"""Seconds for which the reply to a signal waits for the flow to accept or reject it."""


@define(eq=False)
class Durable:
    """`on_end` gets each durable run that has ended; `drop` forgets a plain run that has become durable."""

    _reactor: Any
    _election: Election
    _runs: Runs
    _workers: Workers
    _dispatch: Dispatch
    _journals: Journals
    _results: Results
    _turns: TurnSender
    _on_end: Callable[[RunRecord], None] | None
    _drop: Callable[[RunRecord], None]
    _activity: Activity
    _ledger: Ledger | None = None
    _children: Children | None = None
    _held: dict[Deferred[Reply], Request] = Factory(dict)
    """The replies that wait for their batch."""
    _asked: float = float("-inf")
    _tasks: set[Deferred[None]] = Factory(set)

    def __attrs_post_init__(self) -> None:
        self._election.on_role.append(self._on_role)
        self._election.on_commit.append(self._on_commit)
        self._election.on_tick.append(self._turns.send)

    @property
    def open(self) -> int:
        """The number of durable runs that have not ended."""
        return self._ledger.jobs.open if self._ledger else 0

    def stop(self) -> None:
        """Give up what is under way; the next leader finds it in the rows."""
        for task in list(self._tasks):
            task.cancel()

    def submit(self, request: Run) -> Deferred[Reply] | None:
        """Accept a run if it is durable, else return None. Raises DidaError."""
        jobs = self._ledger.jobs if self._ledger else None
        flow = self._runs.catalog.has_flow(request.operator, jobs.code if jobs else "")
        if not (request.durable or (jobs and request.id in jobs.retention.runs) or flow):
            return None
        if covers(self._election.ledger().after, request.after):
            return self.answer(request)
        return self._confirm(request.after, request).addCallback(lambda _: self.answer(request))

    def _confirm(self, after: Timestamp, request: Request) -> Deferred[None]:
        """Check a client's timestamp. Every later batch will depend on it, so a wrong one would stop them all."""
        return Deferred.fromCoroutine(self._election.storage.confirm(after, request.deadline / 2))

    def answer(self, request: Request) -> Deferred[Reply]:
        """Apply a request to the ledger, and reply once that is committed. Raises DidaError."""
        ledger = self._election.ledger()
        if (reply := self._election.guarded(ledger.answer, request)) is None:
            raise DidaError(errors.INTERNAL, "a bug at the scheduler; its log has the details")
        return self.hold(ledger, request, reply)

    async def read(self, request: Request) -> Reply:
        """Answer a request that changes no row. It does not wake a dormant election."""
        if await self._election.has_ledger():
            return self._election.ledger().answer(request)
        return Ledger(Table({}), self._election.around, 0, {}, set()).answer(request)

    def retry(self, run: RunRecord, request: Retry) -> Deferred[Reply]:
        """Retry a durable or a plain run."""
        if covers(self._election.ledger().after, run.after):
            return self._retry(run, request)
        checked = self._confirm(run.after, request)
        checked.addErrback(lambda failure: failure.trap(LostUpdate))  # the ledger recovers from that by itself
        return checked.addCallback(lambda _: self._retry(run, request))

    def _retry(self, run: RunRecord, request: Retry) -> Deferred[Reply]:
        ledger = self._election.ledger()
        if run.id in ledger.jobs.all:
            return self.answer(request)
        reply = ledger.take_over(run, request)
        ledger.table.effects.append(partial(self._drop, run))
        return self.hold(ledger, request, reply)

    def signal(self, run: RunRecord, request: Signal) -> Deferred[Reply]:
        """Deliver a signal. If the flow is waiting for another type, the sender gets the error."""
        if not run.more:
            raise BadRequest(f"run {run.id} is not a flow, so it takes no signals")
        return Deferred.fromCoroutine(self._signal(self._election.ledger(), run.id, self.answer(request)))

    async def _signal(self, ledger: Ledger, run: str, stored: Deferred[Reply]) -> Reply:
        reply, ends = await stored, self._reactor.seconds() + VERDICT
        while is_unread(ledger.jobs, run, reply.object["id"]):
            if run not in ledger.turns.in_flight or self._reactor.seconds() >= ends:
                break
            await self._turns.waiting.wait(run, ends - self._reactor.seconds())
        return Ok()

    def remember(self, run: RunRecord, request: Request, reply: Reply) -> Deferred[Reply]:
        """Store what a worker has reported of a child, and reply once that is committed. Raises DidaError."""
        ledger = self._election.ledger()
        assert self._children is not None
        self._children.remember(run)
        return self.hold(ledger, request, reply)

    def on_retries(self, children: Iterable[RunRecord]) -> None:
        """Store the attempts that workers have reported."""
        for run in children:
            if self._children is not None:
                self._children.remember(run)
                self._election.wake()

    def hold(self, ledger: Ledger, request: Request, reply: Reply) -> Deferred[Reply]:
        """Return a reply that is given once the next batch is committed."""
        held: Deferred[Reply] = Deferred()
        self._held[held] = request
        ledger.table.effects.append((held, reply))
        self._election.wake()
        return held

    def _on_role(self) -> None:
        ledger, leader, runs = self._election.state.ledger, self._election.state.leader, self._runs
        if ledger is not None and leader is not None:
            self._ledger, self._children, runs.durable = ledger, Children(ledger, runs), Views(ledger, runs)
            report = ReportTo(leader.url, life=runs.life, term=leader.term, aliases=leader.urls)
            ledger.table.effects.append(partial(self._workers.introduce, report))  # after the inherited launches
            runs.began = self._reactor.seconds()
        elif self._children is not None:
            self.stop()
            self._children.close()
            self._ledger = self._children = runs.durable = None
            runs.life = secrets.token_hex(3)  # its epochs must not repeat those of the runs that it forgets
            self._workers.introduce(ReportTo(self._election.url, life=runs.life))
            text = "the leading scheduler has changed: ask again"
            held, self._held = self._held, {}
            for reply, request in held.items():
                reply.errback(NotLeading(text) if repeatable(request) else UnknownOutcome(text))
            self._results.close(NotLeading(text))

    def _on_commit(self, effects: list[object]) -> None:
        assert self._children is not None
        for effect in effects:
            match effect:
                case Changed():
                    self._changed(effect)
                case Launch():  # after a long pause the next commit must show first that this one still leads
                    workers = self._workers.reachable if self._election.state.certain else {}
                    if not (run := self._children.launch(effect, workers)).waits:
                        self._dispatch.send(run)
                case (Deferred() as held, reply):
                    del self._held[held]
                    held.callback(reply)
                case Release(child):
                    self._journals.release(child)
                case Interrupt(child, gently):
                    if ended := self._children.interrupt(child, gently):
                        self.on_child_end(ended)
                    elif gently:
                        self._workers.tell(CancelStep(child, gently=True))
                case partial():
                    effect()

    def _changed(self, change: Changed) -> None:
        runs, job = self._runs, change.job
        runs.changed.note(job.parent or job.id)
        runs.started += change.phase == QUEUED
        if change.phase in ENDED:
            runs.done += change.phase == DONE
            runs.failed += change.phase != DONE
            runs.durations[DONE if change.phase == DONE else FAILED].add(max(0.0, job.ended - (job.began or job.ended)))
            self._count(change)
            if self._ledger and job.phase in ENDED and (self._on_end or self._results.waiting(job.id)):
                self._results.on_end(run := Views(self._ledger, runs).of(job))
                if self._on_end is not None:
                    self._on_end(run)

    def _count(self, end: Changed) -> None:
        """Count an ended run and its flows. Its other steps were counted as children."""
        job, code, now = end.job, end.job.code or "", self._reactor.seconds()
        ms = 1000 * (job.ended - (job.began or job.ended))
        self._activity.on_run(end.phase, ms, now)
        if self._ledger and job.id in self._ledger.jobs.flows.histories:
            for step in job.steps:
                if self._runs.catalog.is_flow(step.operator, code):
                    self._activity.on_step(step.operator, code, step.ms, False, now)
            if end.phase == FAILED and self._runs.catalog.is_flow(job.operator, code):
                self._activity.on_step(job.operator, code, ms, True, now)

    def on_child_end(self, run: RunRecord) -> None:
        """Record the outcome of a durable run's step."""
        assert self._children is not None
        if run.state == DONE:
            self._election.guarded(self._children.on_done, run)
            if not self._turns.send():
                self._election.wake()
            return
        self._workers.tell(CancelStep(run.id))
        task = Deferred.fromCoroutine(self._fence(self._children, run))
        self._tasks.add(task)
        task.addErrback(lambda failure: failure.trap(CancelledError)).addCallback(lambda _: self._tasks.remove(task))

    async def _fence(self, children: Children, run: RunRecord) -> None:
        """Try for as long as this scheduler leads: without the storage nothing could be recorded anyway."""
        while True:
            epoch, shards = self._runs.seal(run), None
            try:
                if self._election.state.certain:
                    shards = await self._election.storage.fence(run.id, epoch, DEFAULT_DEADLINE)
                    break
            except DidaError as problem:
                if problem.code == errors.SESSION_EXPIRED:
                    break
                if problem.code == errors.SUPERSEDED:
                    run.epoch = epoch_of(problem)
            await deferLater(self._reactor, POLL)
        self._election.guarded(children.on_fenced, run, epoch, shards)
        self._election.wake()

    def tick(self) -> None:
        """Start the children that were waiting for a worker."""
        self._election.wake()  # the workers' room may have changed
        if self._ledger is not None:
            self._ledger.turns.tick(self._workers.there)
        if self._children is not None and self._workers.all_reported and self._election.state.certain:
            if any(run.waits for run in self._runs.children.values()) and self._reactor.seconds() > self._asked + 1:
                self._asked = self._reactor.seconds()
                self._workers.ask_for_operators()  # a file may have been added since they last listed theirs
            for run in self._runs.children.values():  # the step may have moved since it was first asked
                if (job := self._children.job_of(run)) and job.cancelling:
                    self._workers.tell(CancelStep(run.id, gently=True))
            for run in self._children.resume(self._workers.reachable):
                (self._dispatch.send if run.state == GOING_ON else self.on_child_end)(run)

    def metrics(self) -> Iterator[Metric]:
        """Return the metrics of the election and the queues."""
        if self._election.active:
            yield gauge("leader", "1 if this scheduler leads.", int(self._election.state.certain))
        if self._ledger is not None:
            queues = self._ledger.answer(ListQueues()).object["queues"]
            for name, member, text in (
                ("queue_depth", "queued", "Queued runs, including delayed ones."),
                ("queue_running", "running", "Runs that hold a slot."),
                ("queue_oldest_wait_seconds", "oldest_wait", "Age of the oldest run that is due."),
                ("queue_paused", "paused", "1 if the queue is paused."),
            ):
                yield Metric(name, text, [({"queue": queue["name"]}, float(queue[member])) for queue in queues])
            schedules = [({"schedule": each["name"]}, each) for each in self._ledger.schedules.listing()]
            skipped = [(labels, each["skipped"]) for labels, each in schedules]
            yield Metric("schedule_skipped_total", "Times that a schedule has skipped.", skipped, counter=True)
            failing = [
                (labels, int(each["last_outcome"] == FAILED and not each["paused"])) for labels, each in schedules
            ]
            yield Metric("schedule_failing", "1 if the last outcome of an active schedule is a failure.", failing)
            yield gauge("flows_parked", "Flows that need a retry or a cancellation.", len(self._ledger.jobs.parked))
