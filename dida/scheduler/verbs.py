"""The verbs of a scheduler's clients: which part answers each one, here or at the leader."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from dida import errors
from dida.chains.activity import Activity
from dida.chains.messages import (
    CancelStep,
)
from dida.chains.run_record import RunRecord
from dida.chains.runs import Runs
from dida.errors import DidaError, NoSuchRun, Unavailable
from dida.ledger.ledger import check_plain_retry
from dida.protocols.lines import Answer, LineServer, NodeCommands, ok
from dida.protocols.tls import is_private
from dida.scheduler.admission import Admission
from dida.scheduler.cancelling import Cancelling
from dida.scheduler.deploying import Deploying
from dida.scheduler.durable import Durable
from dida.scheduler.election import Election
from dida.scheduler.results import Results
from dida.scheduler.routing import Router
from dida.scheduler.watching import Watching
from dida.scheduler.workers import Workers
from dida.wire.deployments import LOOPBACK_ONLY
from dida.wire.durable import Retry, Retryable, Signal, Tree
from dida.wire.messages import Ok, Reply, Request
from dida.wire.runs import DONE, GOING_ON, Cancel, Changes, ListRuns, ListWorkers, Result, Run, Stats

if TYPE_CHECKING:
    from dida.scheduler.keeping import Keeping

_AboutRun = Result | Cancel | Retry | Signal | Tree


class ClientVerbs(NodeCommands, ABC):
    """The base of `SchedulerNode`, which sets up the parts."""

    runs: Runs
    workers: Workers
    results: Results
    election: Election
    durable: Durable
    _admission: Admission
    _cancelling: Cancelling
    _deploying: Deploying
    _keeping: Keeping | None
    _router: Router
    _activity: Activity
    _watching: Watching

    @abstractmethod
    def _now(self) -> float: ...

    def cmd_run(self, request: Run) -> Answer:
        return self._router.route(request, self._run)

    def _run(self, request: Run) -> Any:
        if self.election.unsure:
            return Deferred.fromCoroutine(self.election.probe()).addCallback(lambda _: self._admit(request))
        return self._admit(request)

    def _admit(self, request: Run) -> Any:
        ends = self._now() + request.wait
        answer = self._admission.admit(request)
        if isinstance(answer, Deferred):
            answer.addCallback(self._when_saved)
        else:
            answer = self._when_saved(answer)
        if not request.wait:
            return answer

        return answer.addCallback(self._outcome, ends) if isinstance(answer, Deferred) else self._outcome(answer, ends)

    def _when_saved(self, started: Any, run: str = "") -> Answer:
        """Return the reply that a run was started (or another one about `run`), once that is on disk."""
        if self.runs.catalog.current and not run:
            started = self._deploying.with_warning(started)
        saved = self._keeping.saved(run or started.words[0]) if self._keeping is not None else None
        return started if saved is None else saved.addCallback(lambda saved: started)

    def _outcome(self, started: Any, ends: float) -> Any:
        """Return the outcome of the run that was started; `started` if it goes on then, or is not kept any more."""
        if (run := self.runs.shown(started.words[0])) is None or "warning" in started.object:
            return started
        try:
            reply = self.results.of(run, max(0.0, ends - self._now()))
        except DidaError:
            return _goes_on(Failure(), started)
        return reply.addErrback(_goes_on, started) if isinstance(reply, Deferred) else reply

    def cmd_result(self, request: Result) -> Answer:
        return self._about(request, lambda run, request, seconds: self.results.of(run, seconds, request.detail))

    def _about(self, request: _AboutRun, answer: Callable[[RunRecord, Any, float], Answer]) -> Answer:
        """Answer a request about a run; `answer` is called with the run, the request and the seconds that are left."""
        ends = self._now() + request.deadline

        def found(run: RunRecord) -> Any:
            if run.more:
                self.election.ledger()
            return answer(run, request, max(0.0, ends - self._now()))

        def here(request: _AboutRun) -> Any:
            run = self.runs.shown(request.run)
            return found(run) if run else Deferred.fromCoroutine(self._find(request.run, ends)).addCallback(found)

        own = self.runs.shown(request.run) if self.election.standby and not isinstance(request, Retry) else None
        if own and (own.state != GOING_ON or own.life == self.runs.life):
            return cast(Answer, found(own))
        return self._router.route(request, here)

    async def _find(self, name: str, ends: float) -> RunRecord:
        """Return a run that workers may still report, or that may be in a ledger which is not loaded yet."""
        try:
            if self.election.active:
                self.election.ledger()
            found = self._admission.find(name, max(0.0, ends - self._now()))
            return found if isinstance(found, RunRecord) else await found
        except NoSuchRun:
            if await self.election.has_ledger():
                self.election.ledger()
            if run := self.runs.shown(name):
                return run
            raise

    def cmd_retry(self, request: Retry) -> Answer:
        return self._about(request, lambda run, request, seconds: self.durable.retry(run, request))

    def cmd_retryable(self, request: Retryable) -> Answer:
        def check(run: RunRecord, request: Retryable, seconds: float) -> Answer:
            if run.more:
                return self.election.ledger().answer(request)
            check_plain_retry(run, request)
            return ok(run.id)

        return self._about(request, check)

    def cmd_signal(self, request: Signal) -> Answer:
        return self._about(request, lambda run, request, seconds: self.durable.signal(run, request))

    def cmd_tree(self, request: Tree) -> Answer:
        def tree(run: RunRecord, request: Tree, seconds: float) -> Answer:
            empty = ok(run=run.id, total=0, counts={}, owed=0, children=[])
            return self.election.ledger().answer(request) if run.more else empty

        return self._about(request, tree)

    def cmd_queue(self, request: Request) -> Answer:
        return self._router.route(request, self.durable.answer)

    cmd_schedule = cmd_queue_if = cmd_schedule_if = cmd_queue

    def cmd_queues(self, request: Request) -> Answer:
        return self._router.route(request, lambda request: Deferred.fromCoroutine(self.durable.read(request)))

    cmd_schedules = cmd_permit = cmd_queues

    def cmd_deployments(self, request: Request) -> Answer:
        return self._router.route(request, lambda request: Deferred.fromCoroutine(self._deploying.answer(request)))

    cmd_download = cmd_deployments

    def peer_request(self, request: Request, connection: LineServer) -> Answer:
        """Answer the verbs that deploy. A standby checks its own caller, since the leader only sees the standby."""
        if not is_private(connection.transport):
            raise errors.Forbidden(LOOPBACK_ONLY)
        return self.cmd_deployments(request)

    def cmd_cancel(self, request: Cancel) -> Answer:
        return self._about(request, self._cancelled)

    def _cancelled(self, run: RunRecord, request: Cancel, seconds: float) -> Answer:
        if run.more:
            return self.durable.answer(request)
        if was_open := run.state == GOING_ON:
            self._cancelling.cancel(run, self._now(), seconds)
            self.workers.tell(CancelStep(run.id))

        def reply(settled: None) -> Any:
            return self._when_saved(Ok() if was_open and run.state != DONE else Ok(("ended",)), run.id)

        return self._cancelling.settled(run).addCallback(reply)

    def cmd_runs(self, request: ListRuns) -> Answer:
        return self._router.route(request, self._list)

    def _list(self, request: ListRuns) -> Answer:
        if self.election.active:
            self.election.ledger()
        if not request.from_:
            return self._listed(request, None)
        if first := self.runs.cursor(request.from_):
            return self._listed(request, first)
        run = self._admission.find(request.from_, request.deadline)
        if isinstance(run, RunRecord):
            return self._listed(request, run)
        return run.addCallback(lambda run: self._listed(request, run))

    def _listed(self, request: ListRuns, first: RunRecord | None) -> Reply:
        return Ok((), self.runs.listing(request.at(self.election.around.wall()), first))

    def cmd_changes(self, request: Changes) -> Answer:
        return self._router.route(request, self._watching.watch)

    def cmd_stats(self, request: Stats) -> Answer:
        return self._router.route(request, lambda request: Ok((), self._activity.report(self._now())))

    def cmd_workers(self, request: ListWorkers) -> Answer:
        loads = self.runs.policy.loads
        unknown = self.election.active and self.election.state.ledger is None
        more = {"deployments": True} if unknown or self.runs.catalog.current else {}  # the client should ask for them
        labels = self.runs.catalog.labels
        return ok(
            workers=[worker.shown(loads[worker.id], labels.get(worker.id, ())) for worker in self.workers], **more
        )


def _goes_on(failure: Failure, started: Reply) -> Any:
    """Return the reply to the start of a run whose outcome is not known here."""
    failure.trap(DidaError)
    return started if failure.check(errors.TimedOut, NoSuchRun, Unavailable) else failure
