"""The scheduler on the line protocol: starts runs, follows them, and replies with their results.

The table of runs is `dida.chains.runs`, the choice of workers `dida.chains.scheduling`, the links to them
`dida.scheduler.workers`. A storage client watches which storage nodes are alive.

The verbs of clients are in `dida.scheduler.verbs`.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from dida.addresses import Address, NodeAddress, StorageAddress, node_id
from dida.chains.activity import Activity
from dida.chains.messages import (
    SCHEDULER,
    AddStorage,
    AddWorker,
    Adopt,
    CancelStep,
    Completed,
    Defaults,
    Ended,
    Execute,
    Failed,
    Holding,
    Leaving,
    Reassign,
    Register,
    ReportTo,
)
from dida.chains.reported import on_outcome, on_report
from dida.chains.run_record import DOUBT, FOREVER, RunRecord
from dida.chains.runs import Runs
from dida.client.storage_client import StorageClient
from dida.errors import DidaError, Unavailable, UserError
from dida.ledger.effects import Surroundings
from dida.metrics import Metric, counter, gauge
from dida.protocols.clock import time_of_day
from dida.protocols.deadlines import Deadlines
from dida.protocols.lines import Answer, ok
from dida.protocols.links import ReconnectingClient
from dida.records import is_child
from dida.scheduler.admission import Admission
from dida.scheduler.cancelling import Cancelling
from dida.scheduler.deploying import Deploying
from dida.scheduler.dispatch import Dispatch
from dida.scheduler.durable import Durable
from dida.scheduler.election import Election
from dida.scheduler.journals import Journals
from dida.scheduler.presence import Presence
from dida.scheduler.results import Results
from dida.scheduler.routing import Router
from dida.scheduler.turns import TurnSender
from dida.scheduler.verbs import ClientVerbs
from dida.scheduler.verification import SUPERSEDED, Verification
from dida.scheduler.watching import Watching
from dida.scheduler.workers import Timing, Workers
from dida.wire import grammar
from dida.wire.messages import NODE, Debug, Epoch, Ok, Reply, Request, Status, System, vocabulary
from dida.wire.runs import GOING_ON
from dida.wire.whole import whole

if TYPE_CHECKING:
    from dida.scheduler.keeping import Keeping

TICK = 0.25
"""Interval between two looks at overdue runs and workers, in seconds."""
NO_STORAGE = (
    "no storage node is known, so operators that use the storage fail:"
    " start the scheduler with --storage R=ID@URL, or send it: storage R ID URL"
)
AT_ONCE = 500
"""The most runs that are started again in one tick."""

_log = Logger()


class SchedulerNode(ClientVerbs):
    """The scheduler. `start_deadline`: time-out for a declared worker to come, in seconds."""

    vocabulary: Mapping[str, type[Request]] = vocabulary(*NODE, *SCHEDULER)

    def __init__(
        self,
        reactor: Any,
        me: NodeAddress,
        runs: Runs,
        workers: Sequence[NodeAddress] = (),
        storage: Iterable[StorageAddress] = (),
        start_deadline: float = 30.0,
        max_line: int = grammar.MAX_LINE,
        debug: bool = False,
        timing: Timing = Timing(),
        keeping: Keeping | None = None,
        on_end: Callable[[RunRecord], None] | None = None,
        max_backlog: int = 1_000_000,
        failover: bool = False,
    ) -> None:
        """`keeping` saves the runs on disk; without it they are gone with the process. `on_end` gets each run that has
        ended."""
        self._on_end = on_end
        self.me = me
        self.runs = runs
        self.max_line = max_line
        self.debug = debug
        self.storage_client = StorageClient(reactor, storage, on_change=self._storage_changed)
        report = ReportTo(str(me.address), life=runs.life)
        self.workers = Workers(
            reactor,
            workers,
            report,
            runs.policy,
            runs.catalog,
            start_deadline,
            self,
            timing,
            max_line,
        )
        self._reactor = reactor
        self._storage: tuple[str, ...] = ()
        self._storage_changed()
        deadlines = Deadlines(reactor)
        self.results = Results(deadlines, runs.shown, self._now)
        self._activity = Activity(self._now())
        self._watching = Watching(runs, self._now)
        self._dispatch = Dispatch(reactor, runs, self.workers, self._request, self._tell)
        self._journals = Journals(self.storage_client)
        around = Surroundings(self._now, time_of_day, self._room, runs.catalog, max_backlog, 10 * runs.keep, self._room)
        self.election = Election(reactor, me, self.storage_client, around, failover)
        self.election.was_deployed = lambda: any(run.code for run in runs.newest_first())
        self.durable = Durable(
            reactor,
            self.election,
            runs,
            self.workers,
            self._dispatch,
            self._journals,
            self.results,
            TurnSender(deadlines, self.election, self.workers),
            on_end,
            self._drop,
            self._activity,
        )
        self._router = Router(reactor, deadlines, self.election, runs, self.workers, self._request, self._drop)
        self._admission = Admission(
            reactor,
            deadlines,
            runs,
            self.workers,
            max_line,
            self._begin,
            self._unsaveable,
            self.durable.submit,
            self.election.check_code,
        )
        self._deploying = Deploying(reactor, self.election, self.durable, self.workers, runs)
        self._keeping = keeping
        self._warned = False
        self._presence = Presence(me, self._links, self.election.on_presence)
        self._verification = Verification(reactor, runs, self.storage_client)
        self._cancelling = Cancelling(runs, self.storage_client, self._tell)
        self._progressed: set[RunRecord] = set()
        """Runs with steps that have finished since they were saved."""
        self._ticking = LoopingCall(self._tick)
        self._ticking.clock = reactor

    def start(self) -> None:
        """Connect to the workers and watch the storage."""
        self.runs.began = self._now()
        if self._keeping is not None:
            self._keeping.start()
        self.storage_client.start()
        self.workers.start()
        self._presence.tick(self._now())
        self._ticking.start(TICK, now=False)

    def stop(self) -> Deferred[None] | None:
        """Close the connections, fail the requests that wait, and save what is not on disk yet."""
        if self._ticking.running:
            self._ticking.stop()
        self._verification.stop()
        self._cancelling.stop()
        self.election.stop()
        self.durable.stop()
        self._router.stop()
        self.storage_client.stop()
        self.workers.stop()
        stopped = Unavailable("the scheduler is shutting down")
        self.results.close(stopped)
        self._admission.close(stopped)
        self._progressed.update(run for run in self.runs.open if not run.flexible)  # for the time that they have left
        self._save_progress()
        return Deferred.fromCoroutine(self._keeping.stop()) if self._keeping is not None else None

    # --- verbs for who starts nodes -------------------------------------------------------------

    def cmd_worker(self, request: AddWorker) -> Answer:
        self.workers.add(node_id(request.id), Address.parse(request.url))
        return Ok()

    def cmd_register(self, request: Register) -> Answer:
        self.workers.register(node_id(request.id), Address.parse(request.url))
        return Ok()

    def cmd_storage(self, request: AddStorage) -> Answer:
        id, address = node_id(request.id), Address.parse(request.url)
        self.storage_client.add(StorageAddress(request.replica, id, address))
        return Ok()

    def cmd_system(self, request: System) -> Answer:
        workers = [NodeAddress(worker.id, worker.address) for worker in self.workers if worker.there]
        return whole(self.storage_client.replicas.living, self.election.schedulers, workers)

    def cmd_debug(self, request: Debug) -> Answer:
        self.debug = request.switch == "on"
        return Ok()

    def cmd_status(self, request: Status) -> Answer:
        replicas = self.storage_client.replicas
        workers = self.workers
        return ok(
            id=self.me.id,
            role="scheduler",
            url=str(self.me.address),
            pid=os.getpid(),
            ready=self.ready,
            alive=[worker.id for worker in workers if worker.there] + [each.id for each in replicas.living],
            dead=[worker.id for worker in workers if worker.reached and not worker.there] + list(replicas.dead),
            awaited=[worker.id for worker in workers if not worker.reached],
            policy=self.runs.policy.name,
            runs=self.runs.started,
            going_on=self.runs.going_on + self.durable.open,
            done=self.runs.done,
            failed=self.runs.failed,
            adopted=self.runs.adopted,
            reassigned=self.runs.reassigned,
            dropped=self.runs.dropped,
            notes=self._notes + self.election.notes + self._deploying.notes,
            **self.election.status(),
            debug=self.debug,
            **self.about_port(),
        )

    def metrics(self) -> Iterator[Metric]:
        """Return the metrics of the runs."""
        runs = self.runs
        outcomes = [({"outcome": "done"}, runs.done), ({"outcome": "failed"}, runs.failed)]
        yield Metric("runs_total", "Finished runs.", outcomes, counter=True)
        yield gauge("runs_active", "Active runs.", runs.going_on + self.durable.open)
        yield from self.durable.metrics()
        yield from self._deploying.metrics()
        took = [({"outcome": state}, durations) for state, durations in runs.durations.items()]
        yield Metric("run_duration_seconds", "Time from the start of a run to its end.", took)
        yield counter("steps_reassigned_total", "Steps that were given to another worker.", runs.reassigned)
        there = sum(worker.there for worker in self.workers)
        yield gauge("workers", "Workers that can be reached.", there)
        drained = [({"worker": id}, when) for id, when in self.workers.drained.items()]
        yield Metric("worker_drained_timestamp_seconds", "When a worker was last drained.", drained)
        yield gauge("ready", "1 if runs can be started.", int(self.ready))

    # --- verbs for workers ----------------------------------------------------------------------

    def cmd_completed(self, request: Completed) -> Answer:
        if self._keeping is not None:
            self._progressed.add(self.runs.reported(request.run))
        return on_report(self.runs, request, self.workers.reachable, self._now())

    def cmd_reassign(self, request: Request) -> Answer:
        run = getattr(request, "run", "")
        if self._is_stale(run) or (isinstance(request, Reassign) and is_child(run) and not self.election.state.certain):
            return Ok()
        return on_report(self.runs, request, self.workers.reachable, self._now())

    cmd_returned = cmd_superseded = cmd_reassign

    def cmd_holding(self, request: Holding) -> Answer:
        retrying = [(self.runs[id], self.runs[id].retried) for id, *_ in request.retries if id in self.runs]
        reply = on_report(self.runs, request, self.workers.reachable, self._now())
        changed = [run for run, before in retrying if run.retried != before]
        self.durable.on_retries(run for run in changed if run.parent)
        self._progressed.update(changed)
        return reply

    def cmd_defaults(self, request: Defaults) -> Answer:
        reply, run = on_report(self.runs, request, self.workers.reachable, self._now()), self.runs[request.run]
        if run.parent is not None:
            return self.durable.remember(run, request, reply)
        self._save(run)
        return self._when_saved(reply, run.id)

    def cmd_leaving(self, request: Leaving) -> Answer:
        self.workers.leave(request.worker, time_of_day())
        return Ok()

    def cmd_adopt(self, request: Adopt) -> Answer:
        unknown = request.request.meta.run not in self.runs
        run = self.runs.on_adopt(request.request, self._now(), request.ago, request.late)
        if run is not None and run.parent is None:
            self._admission.on_adopted(run)
            if unknown:
                self._save(run)
        return Ok()

    def cmd_ended(self, request: Ended | Failed) -> Answer:
        def take(epoch: Epoch) -> Reply:
            run = on_outcome(self.runs, request, epoch, self._now())
            self._tell(run)
            return Ok() if run is not None else SUPERSEDED

        if self._is_stale(request.run):
            return Ok()
        return self._verification.take(self.runs.reported(request.run), request.epoch, request.mark, take)

    cmd_failed = cmd_ended

    def _is_stale(self, run: str) -> bool:
        """Return True for a child that this scheduler does not wait for. Workers keep outcomes for the next leader."""
        return is_child(run) and run not in self.runs

    # --- runs -----------------------------------------------------------------------------------

    def _begin(self, run: RunRecord) -> None:
        """Send a new run to its first worker."""
        self._dispatch.send(run)
        self._save(run)
        if self.debug:
            route = " ".join(f"{each.operator}@{each.worker}" for each in run.chain)
            _log.info("run {run}: input {input!r}, {route}", run=run.id, input=run.input, route=route)

    def _request(self, run: RunRecord) -> Execute:
        """Return the request with which a run goes on."""
        view = self.storage_client.replicas.number
        return self.runs.request(run, str(self.me.address), self._storage, view, self._now())

    def _save(self, run: RunRecord) -> None:
        if self._keeping is not None and run.parent is None:
            self._keeping.save(run)

    def _drop(self, run: RunRecord) -> None:
        """Forget a plain run that the ledger or another scheduler has taken over."""
        if run.state == GOING_ON:
            self.runs.abandon(run, self._now())
        self.runs.remove(run)
        if self._keeping is not None:
            self._keeping.drop(run.id)

    def _tell(self, run: RunRecord | None) -> None:
        """Reply to the clients that wait for a run that has ended, when that is on disk."""
        if run is not None:
            self._activity.on_end(run, self._now())
        if run is not None and run.parent is not None:
            self.durable.on_child_end(run)
        elif run is not None and self._keeping is not None:
            run.unsaved = True
            self._keeping.save(run).addCallback(lambda saved: self._tell_saved(run))
        elif run is not None:
            self._tell_saved(run)

    def _tell_saved(self, run: RunRecord) -> None:
        run.unsaved = False
        self.runs.changed.note(run.id)
        if run.updated:
            self._journals.release(run.id)
        if self.debug:
            _log.info("run {run}: {state} {text}", run=run.id, state=run.state, text=run.output or run.reason)
        self.results.on_end(run)
        if self._on_end is not None:
            self._on_end(run)

    # --- nodes ----------------------------------------------------------------------------------

    def _now(self) -> float:
        now: float = self._reactor.seconds()
        return now

    def _room(self, label: str = "") -> int:
        catalog = self.runs.catalog
        return sum(catalog.threads.get(id, 0) for id in catalog.with_label(label, self.workers.reachable))

    @property
    def _notes(self) -> list[str]:
        """The problems of this scheduler, and what to do."""
        return [NO_STORAGE] * self.storage_client.replicas.unknown + [self._unsaveable()] * bool(self._unsaveable())

    def _unsaveable(self) -> str:
        """Why no new run is accepted, if the disk takes none for now."""
        problem = self._keeping.problem if self._keeping is not None else ""
        return f"no new run is accepted until runs can be saved: {problem}" if problem else ""

    def on_workers(self) -> None:
        """Look at the requests that wait for workers."""
        self._admission.on_workers()

    def on_storage(self, addresses: object) -> None:
        """Use the storage nodes that a worker knows, if this scheduler knows none (an earlier one may have)."""
        if self.storage_client.replicas.unknown and isinstance(addresses, list):
            for each in addresses:
                with suppress(UserError):
                    self.storage_client.add(StorageAddress.parse(str(each)))

    def _warn(self) -> None:
        """Log the problems once, when all workers have reported."""
        if self.workers.all_reported and not self._warned:
            self._warned = True
            for note in self._notes:
                _log.warn("{note}", note=note)

    def _links(self) -> list[ReconnectingClient]:
        """Return the links to all nodes that are in use."""
        storage = [self.storage_client.link(member) for member in self.storage_client.replicas.living]
        return [*storage, *(worker.link for worker in self.workers if worker.there)]

    def _storage_changed(self) -> None:
        self._storage = tuple(str(each) for each in self.storage_client.replicas.living)

    @property
    def ready(self) -> bool:
        """True once every declared worker was reached, or did not come within the start deadline."""
        return self.workers.ready

    def _save_progress(self) -> None:
        """Save finished steps, so that a restart resumes behind them. Short runs end before this costs anything."""
        progressed, self._progressed = self._progressed, set()
        for run in progressed:
            if run.state == GOING_ON:
                self._save(run)

    def _tick(self) -> None:
        now = self._now()
        try:
            for run in self.runs.tick(now, final=False):
                (self._tell if run.parent else self._cancelling.settle)(run)
                if run.queued is not None or any(worker.silent for worker in self.workers):
                    self.workers.tell(CancelStep(run.id))  # other steps meet the same deadline on their worker
            self.workers.tick()
            self._warn()
            self._presence.tick(now)
            self._router.tick(now)
            if self.election.standby:
                self._activity.reset(now)
            self.durable.tick()
            self._deploying.tick(now)
            self._begin_waiting(now)
            self._watching.look()
            self._execute_again(now)
            self._journals.tick(self.runs.open, now)
            self._save_progress()
        except Exception:  # noqa: BLE001 - a LoopingCall whose call raised never calls again
            _log.failure("the periodic work of the scheduler ended in a bug")

    def _begin_waiting(self, now: float) -> None:
        """Start the runs again that an earlier incarnation had accepted, and that no worker has."""
        workers = self.workers
        if self._keeping is None or not (workers.ready and workers.all_reported and workers.reachable):
            return
        begun = 0
        for run in self.runs.waiting:
            if run.ends == FOREVER:
                run.started, run.limit, run.ends = now, self.runs.deadline, now + self.runs.deadline
            if begun < AT_ONCE and self.runs.can_begin(run, workers.reachable):
                begun += 1
                self._each(run, self._start_again)

    def _start_again(self, run: RunRecord) -> None:
        self.runs.begin_again(run, self.workers.reachable, self._now())
        self._dispatch.send(run)

    def _execute_again(self, now: float) -> None:
        """Have the steps of lost workers executed by others."""
        lost_at, there = self.workers.lost_at, self.workers.there
        losses = len(there) < len(self.workers) or any(
            when > now - max(self.runs.deadline, 2 * DOUBT) for when in lost_at.values()
        )
        if losses:
            lost = [
                run for run in self.runs.lost(lost_at, there, now) if not self.workers.is_awaited(run.current, run.code)
            ]
            at_once = Counter(run.turn for run in lost)
            for run in lost:
                self._each(run, lambda run: self.runs.on_lost(run, self.workers.reachable, now, at_once[run.turn] - 1))
        if losses or self.runs.doubts:
            self.runs.doubtful(lost_at, now, lambda run: self.workers.is_awaited(run.current, run.code))
        for run in self.runs.unsent:
            if run.parent is None or self.election.state.certain:  # a deposed leader must not outbid its successor
                self._each(run, self._dispatch.send)

    def _each(self, run: RunRecord, look: Callable[[RunRecord], RunRecord | None]) -> None:
        """Look at one of many runs; fail it if it can't go on, so that the others do."""
        try:
            self._tell(look(run))
        except Exception as problem:  # noqa: BLE001 - whatever it is, it is about this run
            why = str(problem)
            if not isinstance(problem, DidaError):
                _log.failure("looking at run {run} ended in a bug", run=run.id)
                why = "a bug at the scheduler; its log has the details"
            self._tell(self.runs.on_failed(run.id, f"cannot continue: {why}", self._now()))
