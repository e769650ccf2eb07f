"""Performs the effects of a step's state machine (`dida.worker.core`) on the reactor."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from attrs import Factory, define
from twisted.internet.defer import CancelledError, Deferred, FirstError, gatherResults, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida.client.storage.sessions import CausalContext
from dida.client.storage.storage_client import StorageClient
from dida.errors import DidaError
from dida.process.clock import time_of_day
from dida.protocols.connections.link_pool import ConnectionPool
from dida.protocols.wire.chains import HOP_TIMEOUT, Completed, Ended, Execute, Failed, Returned, Superseded
from dida.protocols.wire.hidden_errors import hide_reason, hide_traceback
from dida.protocols.wire.messages import Error, Reply
from dida.worker.core.effects import (
    Ask,
    Attempt,
    Effect,
    Fence,
    Offer,
    Outcome,
    Pause,
    Report,
    Secure,
    StepFailed,
    StepLost,
    TakeTurn,
)
from dida.worker.core.state import WorkerState
from dida.worker.core.step import StepMachine, await_repair
from dida.worker.hosts.connection import AttachedTurn
from dida.worker.runner.failures import CodeLacking
from dida.worker.server.collector import DebugReporter
from dida.worker.server.execution import Operators, WrongWorker
from dida.worker.server.live import LiveChannel
from dida.worker.server.reports import ReportQueue
from dida.worker.server.shortage import Shortage
from dida.worker.server.step_events import StepOutput
from dida.worker.server.turn_driver import TurnDriver
from dida.worker.server.versions import Versions

_log = Logger()


@define(eq=False)
class StepDriver:
    """Starts and cancels a worker's steps, and holds the services that they use.

    `accept` submits a request to this same worker. `on_end` is called after each step.
    """

    reactor: Any
    state: WorkerState
    operators: Operators
    versions: Versions
    turns: TurnDriver
    storage: StorageClient
    pool: ConnectionPool
    reports: ReportQueue
    shortage: Shortage
    debug: DebugReporter
    accept: Callable[[Execute], Reply]
    on_end: Callable[[], None]
    tasks: dict[StepTask, str] = Factory(dict)
    """The steps in progress, each with its run's id."""

    def start(self, request: Execute) -> None:
        """Start a step that `WorkerState` has accepted."""
        task = StepTask(self, request)
        self.tasks[task] = request.meta.run
        task.resume(None)

    def cancel(self, run: str | None = None) -> None:
        """Cancel the steps of a run, or all steps if `run` is None."""
        for task in [task for task, its in self.tasks.items() if run in (None, its)]:
            task.cancel()

    def report(self, report: Report, is_logged: bool = False) -> None:
        """Queue a report for its scheduler, and log it if the step failed, was sent back or was superseded.

        `is_logged` means that a failure has already been logged. A step that is only postponed is not logged.
        """
        match report.message:
            case Completed() | Ended():
                pass
            case Failed(awaited=awaited, postponement=postponement) if awaited or postponement or is_logged:
                pass
            case Failed(run=run, reason=reason):
                is_sensitive = report.request.call is not None and report.request.call.sensitive
                _log.warn("run {run}: {reason}", run=run, reason=hide_reason(reason) if is_sensitive else reason)
            case Returned(run=run, reason=reason, position=at):
                _log.info("run {run}: {reason}: back to position {at}", run=run, reason=reason, at=at)
            case Superseded(run=run, position=at, by=by):
                _log.info("run {run}: position {at} is executed elsewhere, in epoch {by}", run=run, at=at, by=by)
        self.reports.tell(self.state.leader.address_of(report.request), report.message, report.request, report.soon)


class StepTask:
    """Drives the state machine of one step.

    It uses callbacks rather than a coroutine, because that makes passing a run to the next worker cheaper.
    """

    def __init__(self, driver: StepDriver, request: Execute) -> None:
        self._driver = driver
        self._printed = StepOutput(request, driver.operators.log)
        self._prints_work_log = driver.operators.log.show is not None
        self._machine = StepMachine(driver.state, request, time_of_day(), self._printed.end)
        self._work = self._machine.run()
        self._waiting: Deferred[Any] | None = None
        turn = request.durable_step.turn if request.durable_step else None
        self._attached = AttachedTurn(turn, driver.state.now()) if turn else None

    def resume(self, given: Any) -> None:
        """Give the state machine the result of its last effect, and perform the next ones."""
        driver = self._driver
        if self not in driver.tasks:
            return
        self._waiting = None
        given = given.value if isinstance(given, Failure) else given
        try:
            effect = self._work.throw(given) if isinstance(given, BaseException) else self._work.send(given)
            while isinstance(effect, Report):
                driver.report(effect, self._prints_work_log and self._printed.has_failed)
                effect = next(self._work)
            waiting = self.perform(effect)
        except (StopIteration, CancelledError):
            self.cancel()
        except BaseException:  # noqa: BLE001 - a bug must not end the run in silence
            _log.failure("a step ended in a bug")
            place = f"on {driver.state.id}: "
            why = f"{place}a bug at this worker; its log has the details"
            driver.report(self._machine.failure(self._machine.request, why, bare=True, error_start=len(place)))
            self.cancel()
        else:
            if waiting is not None:
                self._waiting = waiting
                waiting.addBoth(self.resume)

    def cancel(self) -> None:
        """Stop the step, and cancel whatever it is waiting for."""
        if self._driver.tasks.pop(self, None) is not None:
            if self._waiting is not None:
                self._waiting.cancel()
            self._work.close()
            if self._attached is not None:
                self._attached.cancel()
            self._driver.on_end()

    def perform(self, effect: Effect) -> Deferred[Any] | None:
        """Start an effect. Return a Deferred for its result, or None if the effect calls `resume` itself."""
        driver = self._driver
        match effect:
            case Attempt():
                self._drive(None, self._printed.logging_outcome(self._attempt(effect)))
            case Offer() if effect.to.worker != driver.state.id:  # positional patterns are slow
                driver.pool.send(effect.to.host, effect.to.port, effect.request, HOP_TIMEOUT, self.resume)
            case Offer():
                try:
                    return succeed(driver.accept(effect.request))
                except DidaError as problem:
                    return succeed(Error(problem.code, problem.words))
            case Ask(message, seconds):
                scheduler = driver.state.leader.address_of(self._machine.request)
                driver.pool.send(scheduler.host, scheduler.port, message, seconds, self.resume)
            case TakeTurn():
                driver.turns.take_soon(effect.turn, self._attached, self.resume)
            case Secure():
                self._drive(None, self._secure(effect))
            case Fence(request):
                if driver.storage.replicas.unknown:
                    return succeed([])
                return Deferred.fromCoroutine(driver.storage.fence(request.meta.run, request.epoch, request.left))
            case Pause(seconds):
                return deferLater(driver.reactor, seconds)
        return None

    def _drive(self, given: Any, work: Coroutine[Deferred[Any], Any, Any]) -> None:
        """Advance a coroutine to its next wait, and call `resume` once it finishes. This saves a Deferred per step."""
        raised = given.value if isinstance(given, Failure) else None  # a result may be an exception too, such as `Stop`
        try:
            self._waiting = work.send(given) if raised is None else work.throw(raised)
        except StopIteration as end:
            given = end.value
        except BaseException as problem:  # noqa: BLE001 - the machine decides what it means
            given = problem
        else:
            self._waiting.addBoth(self._drive, work)
            return
        self.resume(given)

    async def _attempt(self, effect: Attempt) -> Outcome:
        driver, request = self._driver, effect.request
        live = None
        if request.durable_step is not None:
            live = LiveChannel(driver.reactor, driver.pool, driver.state.leader, request, effect.budget)
        try:
            step = request, driver.storage, effect.budget, effect.history, self._printed
            execute = partial(driver.operators.execute, *step, live=live, attached=self._attached)
            if request.code or driver.versions.app is not None:
                url = driver.state.leader.scheduler_of(request)
                outcome = await driver.versions.run(request.code, url, effect.budget, execute)
            else:
                outcome = await execute()
            if live is not None:
                await live.finish()
        except StepFailed as problem:
            if self._attached is not None:
                self._attached.cancel()
            await_repair(problem, request)
            if problem.lack and not isinstance(problem, WrongWorker | CodeLacking):
                driver.shortage.note(problem.lack)
            elif problem.trace and self in driver.tasks and not self._prints_work_log:
                _log.warn(
                    "run {run}: {operator} at position {position} raised:\n{trace}",
                    run=request.place[0],
                    operator=request.assignment.operator,
                    position=request.place[1],
                    trace=hide_traceback(problem.trace) if request.call and request.call.sensitive else problem.trace,
                )
            if live is not None and self in driver.tasks:
                with suppress(StepFailed):
                    await live.finish()
            await self._outlast_code(effect)
            raise
        except StepLost:
            await self._outlast_code(effect)
            raise
        finally:
            if live is not None:
                live.close()
        if driver.debug.on:
            driver.debug.show(request, outcome.output)
        return outcome

    async def _outlast_code(self, attempt: Attempt) -> None:
        """Wait until the code of an abandoned attempt has stopped, if its run counts against a limit."""
        driver, step = self._driver, attempt.request.meta.run
        if self in driver.tasks and driver.operators.lingering.has(step):
            with attempt.budget.waiting("its earlier attempt", driver.reactor.seconds):
                await driver.operators.lingering.wait(step)

    async def _secure(self, effect: Secure) -> None:
        seen = CausalContext(dict(effect.request.meta.after), {})  # a copy: replies name updates that are not secured
        copies = (self._driver.storage.secure(seen, key, by, effect.seconds) for by, key in effect.written.items())
        try:
            await gatherResults([Deferred.fromCoroutine(each) for each in copies], consumeErrors=True)
        except FirstError as first:
            if seen.lost:
                raise StepLost(seen.lost, effect.request.assignment.records) from None
            first.subFailure.raiseException()
