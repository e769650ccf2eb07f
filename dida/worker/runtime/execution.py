"""The execution of one operator: finding its class, calling it in a thread or on a loop, and limiting all of it.

Whatever an operator does ends in its output or in a `StepFailed`. The text of that is the reason, to be read after the
words "AddOperator at position 0 on w1".

The module is a little long because the ways to execute an operator, which end alike, stand side by side.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import traceback
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from attrs import evolve, frozen
from msgspec.structs import replace
from twisted.internet.defer import Deferred, DeferredSemaphore
from twisted.python.failure import Failure

from dida.chains.journal import History
from dida.chains.messages import Execute
from dida.chains.records import Mark
from dida.chains.texts import NotAnOutput, Raised, output_of, raised, shown
from dida.chains.worker.budget import Budget, link_of
from dida.chains.worker.effects import MAX_PAUSE, NotDeterministic, Outcome, StepFailed, StepLost, StepSuperseded
from dida.client.blocking import BlockingStorage
from dida.client.sessions import KNOWN_VALUES, KnownValues
from dida.client.storage_client import StorageClient
from dida.errors import DidaError
from dida.functions.definition import FunctionOperator, Stop, instantiate, is_final
from dida.functions.needs import Needs
from dida.functions.warnings import add_warning
from dida.interfaces import ENGINES
from dida.protocols.shortage import Lacking, lack_of, lack_of_descriptors
from dida.protocols.tracing import activate, step_traceparent
from dida.wire import grammar
from dida.worker.code.loading import BrokenFile, FolderMissing, OperatorFolder
from dida.worker.runtime.forks import Forks
from dida.worker.runtime.interrupts import interrupts
from dida.worker.runtime.isolation import Bounds, OperatorProcess, environment, task_of
from dida.worker.runtime.lifetimes import ResourceLifetimes
from dida.worker.runtime.loops import AsyncioStorage, Loop, Loops
from dida.worker.runtime.printing import LogOfSteps, Printed
from dida.worker.runtime.run_storage import RunStorage
from dida.worker.runtime.threads import Threads, TimedOut

if TYPE_CHECKING:
    from dida.worker.runtime.engines import EngineSteps

MAX_RETRIES = 1000
DEFAULT_TIMEOUT = 30.0
"""The default of --operator-timeout, in seconds."""
RESULTS = ("Deferred", "coroutine", "Future")
"""What calls return whose results come later."""
STUCK_IMPORTS = 50
"""Files of operators whose import may never end, before no other one is loaded."""
ASYNCIO_TEXTS = ("no running event loop", "no current event loop", "await wasn't used with future")
"""Texts of asyncio's errors where no loop runs."""


def engine_option(engine: str) -> str:
    """Return what a worker lacks that has no such engine, and how it gets it."""
    return f"the engine {engine}: start a worker with --engine {engine}=ADDRESS"


class CodeLacking(StepFailed):
    """This worker cannot download or import deployed code. Others have imported it, so the step is passed on."""

    def __init__(self, code: str, problem: DidaError) -> None:
        self.lack = f"deployment {code}"
        super().__init__(f"could not be loaded from deployment {code}: {' '.join(problem.words)}")


class EngineLacking(StepFailed):
    """This worker lacks the engine that the operator's class names."""

    def __init__(self, engine: str) -> None:
        self.lack = engine_option(engine)
        super().__init__(f"was not executed: the worker lacks {self.lack}")


@frozen
class ExecutionPolicy:
    """What a class defines about its execution."""

    timeout: float
    """Time-out for one execution, in seconds."""
    own: bool = False
    """True if the class defines the time-out."""
    retries: int = 0
    """The most retries after failures."""
    backoff: float = 0.0
    """Pause before the first retry, in seconds; it doubles with each retry."""
    loop: str = ""
    """`asyncio`: it is executed on an asyncio loop."""
    isolation: str = "thread"
    """`process`: it is executed in a separate process."""
    engine: str = ""
    """The engine that executes it, in place of the worker."""
    pass_env: tuple[str, ...] = ()
    """The secret environment variables that its separate process gets."""
    needs: Needs | None = None

    @property
    def declared(self) -> bool:
        """True if the class, or a raised --operator-timeout, sets limits that a default deadline must allow for."""
        return self.own or self.retries > 0 or self.timeout > DEFAULT_TIMEOUT

    def own_thread(self, asynchronous: bool) -> bool:
        """Return True if it is executed in a thread of the worker."""
        return not (asynchronous or self.engine) and self.isolation == "thread"


@frozen
class KnownOperator:
    """A class that was found, and what it defines."""

    kind: type[Any]
    policy: ExecutionPolicy
    asynchronous: bool
    """True if `process_record` is a coroutine function."""


@frozen
class OperatorNames:
    """The names of the operators of a folder."""

    operators: dict[str, str]
    """Those that this worker can execute, with their files."""
    classes: list[str]
    """Other classes, which may inherit from an operator elsewhere."""
    unable: dict[str, str]
    """Operators that this worker can't execute as they are, with the reason."""
    hints: dict[str, str]
    """Functions that lack the decorator, with what to do."""
    details: dict[str, dict[str, Any]]
    """The descriptions of functions, if they were asked for."""
    flows: list[str]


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
    ) -> None:
        """`known_values` limits what travels with a run, `bounds` what operators in separate processes may take."""
        self._bounds = bounds or Bounds()
        self.engines = engines
        self._tracer_provider = tracer_provider
        self.known_values = known_values
        self.folder = folder
        self.lack = lack
        self.timeout = timeout
        self.threads = Threads(reactor, threads)
        self.log = LogOfSteps(reactor.seconds)
        self._reactor = reactor
        self._processes = DeferredSemaphore(threads)
        self._forks = Forks(reactor, environment)
        self.loops = Loops(reactor)
        self.loading = Threads(reactor, 1, spare=STUCK_IMPORTS)  # reading and executing files may take a while
        self._resources = ResourceLifetimes()
        self._random = Random()
        self.announce: Callable[[Execute, float], Awaitable[None]] | None = None
        """Tells a step's scheduler that it may take so many seconds."""
        self.keep_defaults: Callable[[Execute, Budget, str], str | Awaitable[str]] = lambda request, budget, text: text
        """Records the defaults that were generated for a step's input, and returns the first that were."""
        self.moment: Callable[[], object] = object
        """Returns the same as before as long as no change of a file can matter to the steps that begin."""
        self._checked: dict[tuple[str, str], KnownOperator] = {}
        """The operators whose files were looked at in this moment."""
        self._checked_in: object = None

    @property
    def engine_names(self) -> list[str]:
        """The engines that this worker has."""
        return list(self.engines.names) if self.engines is not None else []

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
        self.loading.stop()
        self.loops.stop()

    async def names(self, detail: bool = False) -> OperatorNames:
        """Return the names of the operators."""

        def look() -> OperatorNames:
            operators = self.folder.operators()
            others = sorted(set(self.folder.defined()) - set(operators))
            mine = self.engine_names
            lacking = {name: engine for name, engine in self.folder.engines(operators).items() if engine not in mine}
            unable = {
                name: f"it needs {engine_option(engine)}" if engine in ENGINES else f"it {_no_engine(engine)}"
                for name, engine in lacking.items()
            }
            able = {name: file for name, file in operators.items() if name not in lacking}
            details = self.folder.details(able) if detail else {}
            return OperatorNames(
                able, others, self.folder.broken() | unable, self.folder.hints(), details, self.folder.flows(able)
            )

        found: OperatorNames | TimedOut = await self.loading.run(look, self.timeout, self.timeout)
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
        folder: OperatorFolder,
    ) -> Outcome:
        """Execute the request's next operator, within its run's budget.

        Raises StepFailed, StepLost and StepSuperseded.
        """
        name = request.assignment.operator
        known = self._known(name, folder)
        if known is None:
            known = self._described(await self.find(name, budget.left(self._reactor.seconds()), folder, request.code))
            self._resources.look()
        check_origin(folder, name, request.call.files.get(name, "") if request.call else "")
        kind, policy, asynchronous = known.kind, known.policy, known.asynchronous
        if request.apart and not asynchronous and policy.isolation != "process":
            policy = evolve(policy, isolation="process", pass_env=("*",))  # it had every variable in the worker
        budget.set_exempt(policy.declared, self._reactor.seconds())
        limit = policy.timeout if budget.exempt else min(policy.timeout, budget.granted)
        if budget.granted <= 0:
            raise StepFailed("was not executed: the run is past its deadline")
        if limit > max(budget.granted, budget.allowance) and self.announce is not None:
            budget.allowance = limit
            await self.announce(request, limit)
        deadline = min(storage_client.deadline, limit)
        try:
            loop = self._loop(policy, asynchronous) if policy.loop else None
        except StepFailed as problem:
            self._allow_retries(problem, kind, policy, history)
            raise
        apart = loop.after_effects if loop is not None else None
        keep = partial(self.keep_defaults, request, budget)
        storage = RunStorage(
            storage_client, request.meta, deadline, history, apart, request.known, self.known_values, keep
        )
        link = budget.link = link_of(request)
        stop = False
        self._resources.enter(link)
        try:
            try:
                output = await self._output(
                    kind, policy, request, storage, loop, limit, budget, printed, asynchronous, folder
                )
                if isinstance(output, Stop):
                    output, stop = output.output, True
                mark = await _ended(storage, history, output)
            except StepFailed:
                _check(storage)
                raise
        except StepFailed as problem:
            problem.lack = problem.lack or self.lack()
            problem.unsure = bool(storage.unanswered)
            self._allow_retries(problem, kind, policy, history)
            raise
        finally:
            link.ended = True
            self._resources.leave(link)
        return Outcome(output, storage.records, mark, storage.known, stop, tuple(link.warnings))

    def _allow_retries(self, problem: StepFailed, kind: type[Any], policy: ExecutionPolicy, history: History) -> None:
        problem.unsure = problem.unsure or history.unsure
        problem.mark, problem.retries, problem.backoff = history.mark, policy.retries, policy.backoff
        if issubclass(kind, FunctionOperator):
            jitter = self._random.uniform(0.75, 1.0)
            problem.backoff, problem.max_backoff = jitter * policy.backoff, jitter * max(0.0, kind.max_backoff)

    async def _output(
        self,
        kind: type[Any],
        policy: ExecutionPolicy,
        request: Execute,
        storage: RunStorage,
        loop: Loop | None,
        limit: float,
        budget: Budget,
        printed: Printed,
        asynchronous: bool,
        folder: OperatorFolder,
    ) -> str | Stop:
        left, link = budget.granted, budget.link
        assert link is not None
        shown: Any = storage if asynchronous else BlockingStorage(self._reactor, storage)
        if loop is not None:
            shown = AsyncioStorage(self._reactor, storage, loop)

        if self._tracer_provider is not None:
            request = _in_own_span(request, self._tracer_provider)

        def call() -> Any:
            if request.meta.traceparent:
                activate(request.meta.traceparent, lambda: self._tracer_provider)
            operator = instantiate(kind, shown, link)
            return operator.process_record(request.step_meta(), request.input, request.previous_output)

        def call_in_thread() -> Any:
            printed.enter()
            return call()

        if policy.engine:
            work = Deferred.fromCoroutine(self._on_engine(policy, request, storage, limit, budget, printed, folder))
        elif policy.isolation == "process":
            bounds = evolve(self._bounds, pass_env=policy.pass_env)
            work = Deferred.fromCoroutine(self._in_process(request, storage, limit, budget, printed, bounds, folder))
        elif loop is not None:
            work = self.loops.run(loop, call, limit, printed)
        elif asynchronous:
            work = self._on_reactor(call, storage, limit, printed)
        else:
            work = self.threads.run(partial(Context().run, call_in_thread), limit, left, budget)
        try:
            output, problem = await work.addBoth(_end)
        finally:
            budget.queued = False
            storage.close("the step has ended: its storage is closed", silent=asynchronous)
        if isinstance(problem, StepFailed):
            raise problem
        if isinstance(problem, Lacking):
            raise _lacking(problem.what)
        if isinstance(problem, Stop):
            output = problem.output
        elif problem is not None:
            described = raised(problem)
            hint = about_await(problem, described.text)
            if loop is None and policy.isolation != "process":
                hint = hint or about_asyncio(problem, described.text)
            raise _has_raised(described, is_final(kind, problem), hint)
        if isinstance(output, TimedOut):
            limit = limit if budget.exempt else min(limit, budget.granted)
            late = StepFailed(self._lateness(kind, output, policy.own_thread(asynchronous), policy, limit, left))
            late.final, late.error = is_final(kind, TimeoutError()), ("TimeoutError", str(late))
            raise late
        if storage.unanswered:
            raise StepFailed(f"returned before {storage.unanswered} of its storage calls were answered: await them")
        try:
            return output_of(output) if problem is None else Stop(output_of(output))
        except NotAnOutput as wrong:
            raise StepFailed(str(wrong)) from None

    def _loop(self, policy: ExecutionPolicy, asynchronous: bool) -> Loop | None:
        """Return the loop on which an operator is executed, if its class wants one. Raises StepFailed."""
        if not policy.loop or policy.isolation == "process":
            return None
        if not asynchronous:
            raise StepFailed('has loop = "asyncio", which is for async def process_record')
        try:
            loop = self.loops.current()
        except (OSError, MemoryError, RuntimeError) as problem:
            raise _lacking(lack_of(problem) or "the resources to start an asyncio loop") from None
        if loop is None:
            raise StepFailed(f"found {self.loops.blocked} asyncio loops blocked: operators must not block their loop")
        return loop

    def _known(self, name: str, folder: OperatorFolder) -> KnownOperator | None:
        """Return the operator if it was found before and its files have not changed since. Raises StepFailed."""
        moment = self.moment()
        if moment != self._checked_in:
            self._checked_in = moment
            self._checked.clear()
        known = self._checked.get((folder.path, name))
        if known is None and (kind := folder.known(name)) is not None:
            known = self._checked[folder.path, name] = self._described(kind)
        return known

    def _described(self, kind: type[Any]) -> KnownOperator:
        return KnownOperator(kind, policy_of(kind, self.timeout), inspect.iscoroutinefunction(kind.process_record))

    async def find(self, name: str, left: float, folder: OperatorFolder, code: str = "") -> type[Any]:
        """Return the class of that name. Raises StepFailed."""
        try:
            limit = min(left, self.timeout)
            kind = await self.loading.run(lambda: folder.find(name), limit, limit)
        except Lacking as problem:
            raise _lacking(problem.what) from None
        except DidaError as problem:
            if code and isinstance(problem, BrokenFile | FolderMissing):
                raise CodeLacking(code, problem) from None
            raise StepFailed(f"could not be loaded: {problem}") from None
        except (OSError, MemoryError) as problem:
            raise _lacking(lack_of(problem) or "the resources to read a file") from None
        if isinstance(kind, TimedOut):
            text = "its file, or another one, takes too long to import; fix it and restart this worker"
            raise StepFailed(f"could not be loaded in time: {text}")
        found: type[Any] = kind
        return found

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

    async def _in_process(
        self,
        request: Execute,
        storage: RunStorage,
        limit: float,
        budget: Budget,
        printed: Printed,
        bounds: Bounds,
        folder: OperatorFolder,
    ) -> Any:
        """Execute the operator in a separate process, which ends with it."""
        slot: Deferred[Any] = self._processes.acquire()
        budget.set_queued(not slot.called, self._reactor.seconds())
        if not budget.flexible:  # else the wait is bounded by the timeouts of the processes ahead
            slot.addTimeout(budget.granted, self._reactor, lambda late, seconds: None)
        if await slot is None:
            return TimedOut(False)
        budget.set_queued(False, self._reactor.seconds())
        module = folder.module_of(request.assignment.operator)
        process = OperatorProcess(request, storage, module, printed, bounds, limit, budget.link)
        try:
            limit = limit if budget.exempt else min(limit, budget.granted)
            if limit <= 0:
                return TimedOut(False)
            try:
                process.start(self._reactor, folder.path, self._forks)
            except (OSError, MemoryError, RuntimeError) as problem:
                raise _lacking(lack_of(problem) or "the resources to start a process") from None
            late = self._reactor.callLater(limit, process.give_up)
            try:
                outcome = await process.outcome
            finally:
                process.kill()
                if late.active():
                    late.cancel()
        finally:
            self._processes.release()
        if "lacking" in outcome:
            raise _lacking(lack_of(OSError(outcome["lacking"], "")) or "the resources to start a process")
        return _output_in(outcome, budget) if outcome else TimedOut(True)

    async def _on_engine(
        self,
        policy: ExecutionPolicy,
        request: Execute,
        storage: RunStorage,
        limit: float,
        budget: Budget,
        printed: Printed,
        folder: OperatorFolder,
    ) -> Any:
        """Let an engine execute the operator."""
        if self.engines is None or policy.engine not in self.engines.names:
            raise EngineLacking(policy.engine)
        name = request.assignment.operator
        task = task_of(request, folder.module_of(name), storage.deadline)
        files = await self.loading.run(lambda: folder.sources(name), self.timeout, budget.granted)
        if isinstance(files, TimedOut):
            raise StepFailed("was not executed: reading its files takes too long")
        needs = policy.needs.amounts if policy.needs else {}
        outcome = await self.engines.execute(
            policy.engine, needs, request, task, files, storage, printed, limit, budget
        )
        return outcome if isinstance(outcome, TimedOut) else _output_in(outcome, budget)

    def _lateness(
        self, kind: type[Any], late: TimedOut, thread: bool, policy: ExecutionPolicy, limit: float, left: float
    ) -> str:
        if not late.begun:
            return f"found no free thread within {left:.1f} s ({self.threads.size} threads; raise --threads)"
        whose = "its own" if issubclass(kind, FunctionOperator) else "its class's"
        own = f"the limit is {whose} timeout" if policy.own else "the limit is --operator-timeout"
        why = own if limit == policy.timeout else "the run's deadline"
        rest = "" if not thread else "; its thread can't be stopped and keeps running"
        return f"did not return within {limit:.1f} s, {why}{rest}"


def check_origin(folder: OperatorFolder, name: str, path: str) -> None:
    """Raise StepFailed if the caller means another operator of that name than the one that was found."""
    try:
        folder.check_origin(name, path)
    except DidaError as problem:
        raise StepFailed(f"was not executed: {problem}") from None


def _in_own_span(request: Execute, provider: Any) -> Execute:
    """Return the request with the `traceparent` of its step in place of the client's."""
    (run, position), parent = request.place, request.parent
    root, began = (parent.root or run, parent.began) if parent else (run, 0.0)
    traceparent = step_traceparent(provider, request.meta.traceparent, root, (run, began, position))
    return replace(request, meta=replace(request.meta, traceparent=traceparent))


def _output_in(outcome: Mapping[str, Any], budget: Budget) -> str:
    """Return the output in the message of a process that has executed an operator. Raises StepFailed."""
    assert budget.link is not None
    for text in outcome.get("warnings", ()):
        add_warning(budget.link.warnings, str(text))
    if "failed" in outcome:
        raise StepFailed(outcome["failed"])
    if "raised" in outcome:
        raise _has_raised(grammar.structure(outcome["raised"], Raised), bool(outcome.get("final")))
    if outcome.get("stop"):
        raise Stop(outcome["output"])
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


def _lacking(what: str) -> StepFailed:
    failed = StepFailed(f"was not executed: the worker lacks {what}")
    failed.lack = what
    return failed


def policy_of(kind: type[Any], timeout: float) -> ExecutionPolicy:
    """Return what a class defines about its execution: timeout, retries, backoff, isolation, loop, engine."""
    own = getattr(kind, "timeout", None)
    retries = getattr(kind, "retries", 0)
    backoff = getattr(kind, "backoff", 0.0)
    isolation = getattr(kind, "isolation", "thread")
    loop = getattr(kind, "loop", "")
    engine = getattr(kind, "engine", "")
    if own is not None and not (_is_number(own) and 0 < own <= 86_400):
        raise StepFailed(f"has timeout = {shown(own)}: give it a number of seconds, more than 0")
    if not (isinstance(retries, int) and not isinstance(retries, bool) and 0 <= retries <= MAX_RETRIES):
        raise StepFailed(f"has retries = {shown(retries)}: give it a whole number from 0 to {MAX_RETRIES}")
    if not (_is_number(backoff) and 0 <= backoff <= MAX_PAUSE):
        raise StepFailed(f"has backoff = {shown(backoff)}: give it a number of seconds from 0 to {MAX_PAUSE:g}")
    if isolation not in ("thread", "process"):
        raise StepFailed(f'has isolation = {shown(isolation)}: give it "process", or leave it out')
    if isinstance(loop, str) and loop not in ("", "asyncio"):
        raise StepFailed(f'has loop = {shown(loop)}: give it "asyncio", or leave it out')
    if isinstance(engine, str) and engine not in ("", *ENGINES):
        raise StepFailed(_no_engine(engine))
    pass_env = getattr(kind, "pass_env", ())
    if not (isinstance(pass_env, list | tuple | set | frozenset) and all(isinstance(name, str) for name in pass_env)):
        raise StepFailed(f'has pass_env = {shown(pass_env)}: give it a list of variable names, such as ["API_KEY"]')
    loop = loop if isinstance(loop, str) else ""
    engine = engine if isinstance(engine, str) else ""
    limit = float(own) if own is not None else timeout
    needs = getattr(kind, "needs", None)
    needs = needs if isinstance(needs, Needs) else None  # anything else is the class's own business
    if needs and not engine:
        raise StepFailed('has needs but no engine: give it engine = "dask" or "ray"')
    return ExecutionPolicy(
        limit, own is not None, retries, float(backoff), loop, isolation, engine, tuple(pass_env), needs
    )


def _no_engine(engine: object) -> str:
    return f"has engine = {shown(engine)}: give it {' or '.join(map(repr, ENGINES))}, or leave it out"


def about_await(problem: BaseException, text: str) -> str:
    """Return a hint for an operator that has used what a call returns before its result is there."""
    early = isinstance(problem, AttributeError | TypeError) and any(f"'{kind}' object" in text for kind in RESULTS)
    return ": await the call, its result comes later" if early else ""


def about_asyncio(problem: BaseException, text: str) -> str:
    """Return a hint for an operator off the asyncio loop that failed because it uses asyncio, or a library on it."""
    frames = traceback.extract_tb(problem.__traceback__)
    last = frames[-1].filename if frames else ""
    if (
        os.path.dirname(last) == os.path.dirname(asyncio.__file__)
        or any(known in text for known in ASYNCIO_TEXTS)
        or type(problem).__module__.partition(".")[0] in ("sniffio", "anyio")
    ):
        return ': give the class loop = "asyncio", and write async def process_record'
    return ""


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _end(result: Any) -> tuple[Any, BaseException | None]:
    """Return the result of an operator and its exception. Does not raise: GeneratorExit would end a coroutine here."""
    return (None, result.value) if isinstance(result, Failure) else (result, None)


def _has_raised(problem: Raised, final: bool, hint: str = "") -> StepFailed:
    failed = StepFailed(problem.reason + hint)
    failed.final = final
    failed.error = problem.kind, problem.text
    failed.trace = "" if problem.coded else problem.trace
    return failed
