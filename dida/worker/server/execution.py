"""One attempt at a step, as its worker sees it: the limits, the journal, and the place where the operator runs.

That place is this process for the worker's own folder, and a runner for deployments and applications. An operator may
also ask for a process of its own, or for an engine.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import Context
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from attrs import evolve, frozen
from msgspec.structs import replace
from twisted.internet.defer import Deferred, DeferredSemaphore

from dida.chains.journal import History
from dida.chains.messages import Execute
from dida.chains.records import Mark
from dida.chains.texts import Raised
from dida.chains.worker.budget import Budget, link_of
from dida.chains.worker.effects import NotDeterministic, Outcome, StepFailed, StepLost, StepSuperseded
from dida.chains.worker.write_buffer import WriteBuffer
from dida.client.blocking import BlockingStorage
from dida.client.sessions import KNOWN_VALUES, KnownValues
from dida.client.storage_client import StorageClient
from dida.errors import DidaError, plain
from dida.functions.attempt import call_operator
from dida.functions.definition import Stop
from dida.functions.warnings import add_warning
from dida.protocols.shortage import lack_of, lack_of_descriptors
from dida.protocols.tracing import activate, step_traceparent
from dida.runner.code.environments import INSTALL_TIMEOUT
from dida.runner.code.loading import OperatorFolder
from dida.runner.code.source import CodeSource
from dida.runner.engine.bundles import EngineBundle
from dida.runner.interrupts import interrupts
from dida.runner.lifetimes import ResourceLifetimes
from dida.runner.loader import (
    InProcess,
    check_origin,
    has_raised,
    lacking,
    outcome_of,
    output_from,
    split_result,
)
from dida.runner.loops import AsyncioStorage
from dida.runner.policy import ExecutionPolicy, engine_option, policy_of
from dida.runner.printing import LogOfSteps, Printed
from dida.runner.process.crashes import slow_import
from dida.runner.threads import Threads, TimedOut
from dida.wire import grammar
from dida.wire.app import import_timeout
from dida.worker.hosts.connection import StepAttempt
from dida.worker.hosts.forks import Forks
from dida.worker.hosts.isolated import Bounds, OperatorProcess, environment, task_of
from dida.worker.hosts.shared import Runners, RunnerSettings
from dida.worker.server.buffered_storage import BufferedStorage
from dida.worker.server.listing import OperatorNames, names_in_folder
from dida.worker.server.run_storage import LiveCalls, RunStorage

if TYPE_CHECKING:
    from dida.worker.hosts.engine import EngineSteps


class WrongWorker(StepFailed):
    """This worker lacks the engine or the label that the operator names."""

    def __init__(self, lack: str) -> None:
        self.lack = lack
        super().__init__(f"was not executed: the worker lacks {self.lack}")


@frozen
class KnownOperator:
    """A class that was found in this process, and what it defines."""

    kind: type[Any]
    policy: ExecutionPolicy


class Operators:
    """The operators of a folder, ready to be executed. `timeout`: in seconds; `lack` returns what the process lacks."""

    def __init__(
        self,
        reactor: Any,
        folder: OperatorFolder,
        threads: int,
        timeout: float,
        lack: Callable[[], str] = lack_of_descriptors,
        known_values: KnownValues = KNOWN_VALUES,
        bounds: Bounds | None = None,
        engines: EngineSteps | None = None,
        tracer_provider: Any = None,
        install_timeout: float = INSTALL_TIMEOUT,
        labels: Sequence[str] = (),
    ) -> None:
        """`known_values` limits what travels with a run, `bounds` what operators in separate processes may take."""
        self._bounds = bounds or Bounds()
        self.engines = engines
        self.labels = tuple(dict.fromkeys(labels))
        self._tracer_provider = tracer_provider
        self.known_values = known_values
        self.folder = folder
        self.lack = lack
        self.timeout = timeout
        self.install_timeout = install_timeout
        self.threads = Threads(reactor, threads)
        self.log = LogOfSteps(reactor.seconds)
        self._reactor = reactor
        self._processes = DeferredSemaphore(threads)
        self._forks = Forks(reactor, environment)
        self.here = InProcess(reactor, timeout)
        self.loops, self.loading = self.here.loops, self.here.loading
        self._resources = ResourceLifetimes()
        self._random = Random()
        self._bundles: WeakKeyDictionary[Runners, EngineBundle] = WeakKeyDictionary()
        self.announce: Callable[[Execute, float], Awaitable[None]] | None = None
        """Tells a step's scheduler that it may take so many seconds."""
        self.keep_defaults: Callable[[Execute, Budget, str], str | Awaitable[str]] = lambda request, budget, text: text
        """Records the defaults that were generated for a step's input, and returns the first that were."""
        self.moment: Callable[[], object] = object
        """Returns the same as before as long as no change of a file can matter to the steps that begin."""
        self._checked: dict[str, KnownOperator] = {}
        """The operators whose files were looked at in this moment."""
        self._checked_in: object = None

    @property
    def engine_names(self) -> list[str]:
        """The engines that this worker has."""
        return list(self.engines.names) if self.engines is not None else []

    @property
    def runner_settings(self) -> RunnerSettings:
        """What runners share with this process."""
        return RunnerSettings(
            self._reactor, self.threads, self.loading, self.log, self.timeout, tuple(self.engine_names), self.labels
        )

    def start(self) -> None:
        """Connect to the engines."""
        if self.engines is not None:
            self.engines.start()

    def stop(self) -> None:
        """Let idle threads end."""
        if self.engines is not None:
            self.engines.stop()
        self._resources.stop()
        self._forks.stop()
        self.threads.stop()
        self.here.stop()

    async def names(self, detail: bool = False) -> OperatorNames:
        """Return the names of the operators in the worker's own folder."""
        engines = self.engine_names
        found: OperatorNames | TimedOut = await self.loading.run(
            lambda: names_in_folder(self.folder, engines, detail, self.labels), self.timeout, self.timeout
        )
        if isinstance(found, TimedOut):
            raise DidaError("timed-out", "reading the operators folder takes too long")
        self._resources.look()
        return found

    async def execute(
        self,
        request: Execute,
        storage_client: StorageClient,
        budget: Budget,
        history: History,
        printed: Printed,
        runners: Runners | None = None,
        buffer: WriteBuffer | None = None,
        live: LiveCalls | None = None,
    ) -> Outcome:
        """Execute the request's next operator, within its run's budget. Without `runners` it is in the own folder.

        With a `buffer` its commit goes there. Raises StepFailed, StepLost and StepSuperseded.
        """
        name = request.assignment.operator
        file = request.call.files.get(name, "") if request.call else ""
        if runners is not None:
            kind, policy = None, runners.known(name, file) or await runners.find(name, file, budget)
        else:
            known = self._known(name) or await self._find(name, budget)
            check_origin(self.folder, name, file)
            kind, policy = known.kind, known.policy
            if request.apart and not policy.asynchronous and policy.isolation != "process":
                policy = evolve(policy, isolation="process", pass_env=("*",))  # it had every variable in the worker
        if buffer is not None and not policy.may_run_ahead:
            raise StepFailed("is no longer an atomic inline step")
        label = policy.label or (runners.manifest.labels.get(name, "") if runners and runners.manifest else "")
        if label and label not in self.labels:
            raise WrongWorker(f"the label {label}: start a worker with --label {label}")
        budget.set_exempt(policy.declared, self._reactor.seconds())
        limit = policy.timeout if budget.exempt else min(policy.timeout, budget.granted)
        if budget.granted <= 0:
            raise StepFailed("was not executed: the run is past its deadline")
        if limit > max(budget.granted, budget.allowance) and self.announce is not None:
            budget.allowance = limit
            await self.announce(request, limit)
        deadline = min(storage_client.deadline, limit)
        keep = partial(self.keep_defaults, request, budget)
        storage = (RunStorage if buffer is None else BufferedStorage)(
            storage_client, request.meta, deadline, history, None, request.known, self.known_values, keep
        )
        if buffer is not None and isinstance(storage, BufferedStorage):
            storage.buffer = buffer
        link = budget.link = link_of(request)
        if live is not None:
            storage.live, link.emit = live, live.emit
        if self._tracer_provider is not None:
            request = _in_own_span(request, self._tracer_provider)
        attempt, stop = StepAttempt(request, policy, storage, limit, budget, link, printed), False
        self._resources.enter(link)
        try:
            try:
                output = await self._output(attempt, kind, runners)
                if isinstance(output, Stop):
                    output, stop = output.output, True
                mark = await _ended(storage, history, output)
            except StepFailed:
                _check(storage)
                raise
        except StepFailed as problem:
            problem.lack = problem.lack or self.lack()
            problem.unsure = bool(storage.unanswered)
            if storage.awaited and problem.final:
                problem.awaited, problem.trace = storage.awaited, ""
            self._allow_retries(problem, policy, history)
            raise
        finally:
            link.ended = True
            self._resources.leave(link)
        return Outcome(output, storage.records, mark, storage.known, stop, tuple(link.warnings))

    def _allow_retries(self, problem: StepFailed, policy: ExecutionPolicy, history: History) -> None:
        problem.unsure = problem.unsure or history.unsure
        problem.mark, problem.retries, problem.backoff = history.mark, policy.retries, policy.backoff
        if policy.max_backoff is not None:
            jitter = self._random.uniform(0.75, 1.0)
            problem.backoff, problem.max_backoff = jitter * policy.backoff, jitter * policy.max_backoff

    async def _output(self, it: StepAttempt, kind: type[Any] | None, runners: Runners | None) -> str | Stop:
        """Run the attempt in its place. `kind` is the operator's class, unless the `runners` have it."""
        policy, left = it.policy, it.budget.granted
        try:
            if policy.engine:
                outcome = await self._on_engine(it, runners)
            elif policy.isolation == "process":
                outcome = await self._in_process(it, runners)
            elif runners is not None:
                outcome = await runners.execute(it)
            else:
                assert kind is not None
                outcome = outcome_of(kind, policy, *await self._call(it, kind).addBoth(split_result))
        finally:
            it.budget.queued = False
            it.storage.close("the step has ended: its storage is closed", silent=policy.asynchronous)
        if isinstance(outcome, TimedOut):
            late = StepFailed(self._lateness(outcome, policy, it.seconds, left, runners is not None))
            late.final, late.error = policy.final_timeout, ("TimeoutError", str(late))
            raise late
        return output_from(outcome, it.storage.unanswered)

    def _call(self, it: StepAttempt, kind: type[Any]) -> Deferred[Any]:
        """Call the operator in this process: in a thread, on the asyncio loop or on the reactor."""
        request, loop = it.request, self.here.loop_for(it.policy)
        shown: Any = it.storage if it.policy.asynchronous else BlockingStorage(self._reactor, it.storage)
        if loop is not None:
            shown, it.storage.after_effects = AsyncioStorage(self._reactor, it.storage, loop), loop.after_effects

        def call() -> Any:
            if request.meta.traceparent:
                activate(request.meta.traceparent, lambda: self._tracer_provider)
            return call_operator(kind, shown, it.link, request.step_meta(), request.input, request.previous_output)

        def call_in_thread() -> Any:
            it.printed.enter()
            return call()

        if loop is not None:
            return self.loops.run(loop, call, it.limit, it.printed)
        if it.policy.asynchronous:
            return self._on_reactor(call, it.storage, it.limit, it.printed)
        return self.threads.run(partial(Context().run, call_in_thread), it.limit, it.budget.granted, it.budget)

    def _known(self, name: str) -> KnownOperator | None:
        """Return the operator if it was found before and its files have not changed since. Raises StepFailed."""
        moment = self.moment()
        if moment != self._checked_in:
            self._checked_in = moment
            self._checked.clear()
        known = self._checked.get(name)
        if known is None and (kind := self.folder.known(name)) is not None:
            known = self._checked[name] = KnownOperator(kind, policy_of(kind, self.timeout))
        return known

    async def _find(self, name: str, budget: Budget) -> KnownOperator:
        kind = await self.here.find(name, budget.left(self._reactor.seconds()), self.folder)
        self._resources.look()
        return KnownOperator(kind, policy_of(kind, self.timeout))

    def _on_reactor(
        self, call: Callable[[], Any], storage: RunStorage, limit: float, printed: Printed
    ) -> Deferred[Any]:
        printing = printed.enter()  # a coroutine goes on in the context in which it began
        try:
            work = storage.begin(interrupts.execute(call))
        finally:
            printed.leave(printing)
        if work.called and not isinstance(work.result, Deferred):
            return work
        outcome: Deferred[Any] = Deferred(lambda cancelled: work.cancel())

        def late() -> None:
            outcome.callback(TimedOut(True))
            work.cancel()

        def done(result: Any) -> None:
            if not outcome.called:
                timer.cancel()
                outcome.callback(result)

        timer = self._reactor.callLater(limit, late)
        work.addBoth(done)
        return outcome

    async def _in_process(self, it: StepAttempt, runners: Runners | None) -> Any:
        """Execute the operator in a separate process, which ends with it."""
        budget, bounds = it.budget, evolve(self._bounds, pass_env=it.policy.pass_env)
        if runners is None:
            module, source = self.folder.module_of(it.request.assignment.operator), CodeSource(self.folder.path)
            forks, variables = self._forks, {}
        else:
            module, source = it.policy.module, await runners.source_for(sandboxed=bool(bounds.sandbox))
            forks, variables = runners.forks or self._forks, runners.variables
        slot: Deferred[Any] = self._processes.acquire()
        budget.set_queued(not slot.called, self._reactor.seconds())
        if not budget.flexible:  # else the wait is bounded by the timeouts of the processes ahead
            slot.addTimeout(budget.granted, self._reactor, lambda late, seconds: None)
        if await slot is None:
            return TimedOut(False)
        budget.set_queued(False, self._reactor.seconds())
        process = OperatorProcess(
            it.request, it.storage, module, it.printed, bounds, it.limit, it.link, source, variables
        )
        try:
            if (limit := it.seconds) <= 0:
                return TimedOut(False)
            try:
                process.start(self._reactor, source.directory, forks)
            except (OSError, MemoryError, RuntimeError) as problem:
                raise lacking(lack_of(problem) or "the resources to start a process") from None
            late = self._reactor.callLater(limit, process.give_up)
            if seconds := import_timeout(source.app, 0):
                self._allow_for_import(process, it, late, seconds)
            try:
                outcome = await process.outcome
            finally:
                process.kill()
                if late.active():
                    late.cancel()
        finally:
            self._processes.release()
        if "lacking" in outcome:
            raise lacking(lack_of(OSError(outcome["lacking"], "")) or "the resources to start a process")
        if not outcome and budget.queued and budget.flexible:
            raise StepFailed(f"could not be loaded: {slow_import(source.app, import_timeout(source.app, 0))}")
        return _output_in(outcome, budget) if outcome else TimedOut(True)

    def _allow_for_import(self, process: OperatorProcess, it: StepAttempt, late: Any, seconds: float) -> None:
        """Start an isolated step's timeout only after its import, which counts as a wait for a thread."""

        def on_imported() -> None:
            if it.budget.queued and late.active():
                it.budget.set_queued(False, self._reactor.seconds())
                late.reset(it.seconds)

        it.budget.set_queued(True, self._reactor.seconds())
        late.reset(seconds if it.budget.flexible else min(seconds, it.budget.granted))
        process.on_imported = on_imported

    async def _on_engine(self, it: StepAttempt, runners: Runners | None) -> Any:
        """Let an engine execute the operator."""
        policy, name = it.policy, it.request.assignment.operator
        if self.engines is None or policy.engine not in self.engines.names:
            raise WrongWorker(engine_option(policy.engine))
        task = task_of(it.request, policy.module if runners else self.folder.module_of(name), it.storage.deadline)
        read = partial(self._bundle_of, runners) if runners else partial(self.folder.sources, name)
        try:
            files = await self.loading.run(read, self.timeout, it.budget.granted)
        except (OSError, DidaError) as problem:
            why = plain(problem) if isinstance(problem, DidaError) else problem
            raise StepFailed(f"was not executed: its files cannot be sent to {policy.engine}: {why}") from None
        if isinstance(files, TimedOut):
            raise StepFailed("was not executed: reading its files takes too long")
        outcome = await self.engines.execute(
            policy.engine, policy.needs or {}, it.request, task, files, it.storage, it.printed, it.limit, it.budget
        )
        return outcome if isinstance(outcome, TimedOut) else _output_in(outcome, it.budget)

    def _bundle_of(self, runners: Runners) -> EngineBundle:
        if runners not in self._bundles:
            self._bundles[runners] = EngineBundle(runners.files(), runners.import_timeout, self.install_timeout)
        return self._bundles[runners]

    def _lateness(self, late: TimedOut, policy: ExecutionPolicy, limit: float, left: float, in_runner: bool) -> str:
        if not late.begun:
            return f"found no free thread within {left:.1f} s ({self.threads.size} threads; raise --threads)"
        whose = "its class's" if policy.max_backoff is None else "its own"
        own = f"the limit is {whose} timeout" if policy.own else "the limit is --operator-timeout"
        why = own if limit == policy.timeout else "the run's deadline"
        rest = (
            "; its thread runs on until its runner is replaced"
            if in_runner
            else "; its thread can't be stopped and keeps running"
        )
        return f"did not return within {limit:.1f} s, {why}{rest * policy.in_thread}"


def _in_own_span(request: Execute, provider: Any) -> Execute:
    """Return the request with the `traceparent` of its step in place of the client's."""
    (run, position), parent = request.place, request.parent
    root, began = (parent.root or run, parent.began) if parent else (run, 0.0)
    traceparent = step_traceparent(provider, request.meta.traceparent, root, (run, began, position))
    return replace(request, meta=replace(request.meta, traceparent=traceparent))


def _output_in(outcome: Mapping[str, Any], budget: Budget) -> str | Stop:
    """Return the output in the message of a process that has executed an operator. Raises StepFailed."""
    assert budget.link is not None
    for text in outcome.get("warnings", ()):
        add_warning(budget.link.warnings, str(text))
    if "failed" in outcome:
        raise StepFailed(outcome["failed"])
    if "raised" in outcome:
        raise has_raised(grammar.structure(outcome["raised"], Raised), bool(outcome.get("final")))
    if outcome.get("stop"):
        return Stop(outcome["output"])
    output: str = outcome["output"]
    return output


def _check(storage: RunStorage) -> None:
    """Raise what ends the execution, whatever the operator has made of it."""
    if storage.superseded is not None:
        raise StepSuperseded(storage.superseded)
    if storage.lost:
        raise StepLost(storage.lost, storage.records)
    if storage.differs:
        raise NotDeterministic(storage.differs)


async def _ended(storage: RunStorage, history: History, output: str) -> Mark:
    """End a step that has returned, and keep what its journal is too long for."""
    _check(storage)
    try:
        mark = history.end(output)
    except DidaError as problem:
        raise NotDeterministic(problem.words[0]) from None
    try:
        if history.long:
            await storage.relieve()
    except DidaError as problem:
        raise StepFailed(f"was executed, but its journal can't be kept: {problem}") from None
    return mark
