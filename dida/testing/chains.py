"""Chains in the process of a test, for operators: with a storage in memory, and workers that die at any moment.

    from dida.testing import every_crash, run_chain

    run = run_chain(["AddOperator"], "13", {"13": "1", "14": "2"})
    assert run.output == "2"
    assert run.storage.values["13"] == "2"

A chain is executed as by workers: a new object for each step, the versions that the run has seen, `retries`. But
`timeout` and `backoff` are ignored, and an operator with `isolation = "process"` runs in this process.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from threading import Event, Thread
from typing import Any, TypeVar

from attrs import frozen
from msgspec.structs import replace
from twisted.internet.defer import Deferred
from zope.interface import implementer

from dida.blobs.references import expanded
from dida.chains.journal import History, Kept, resume
from dida.chains.messages import Execute
from dida.chains.records import NO_MARK, Assignment, Meta, Step, steps
from dida.chains.texts import NotAnOutput, output_of, raised
from dida.chains.worker.attempts import committed
from dida.chains.worker.budget import link_of
from dida.chains.worker.effects import Outcome
from dida.errors import NOT_DETERMINISTIC, DidaError
from dida.functions.attempt import call_operator
from dida.functions.definition import Stop, definition_in, definition_of, is_final
from dida.functions.encoding import encode
from dida.functions.large import loaded, may_block
from dida.functions.link import Durability, StepLink
from dida.functions.live import RecordOnce
from dida.functions.resources import close_resources, open_resources
from dida.functions.storage import AsyncStorage, Storage
from dida.interfaces import IStorage
from dida.runner.code.loading import OperatorFolder
from dida.runner.code.packages import PREFIX
from dida.testing.app import app_for
from dida.testing.blobs import local_blobs
from dida.testing.live import MemoryLive
from dida.testing.memory import MemoryClient, MemoryStorage, StepView
from dida.versions import Version
from dida.wire.messages import Epoch, Read, Request, Update
from dida.worker.server.run_storage import LiveCalls

__all__ = ["Crash", "Execution", "MemoryStorage", "NotDeterministic", "every_crash", "execute_chain", "run_chain"]

START = 1_767_225_600.0
"""When virtual time begins, in seconds since 1970: 2026-01-01."""

Operator = Callable[..., Any] | str
Operators = Sequence[Operator] | Operator
"""Decorated functions, operator classes, or names of operators in the operators folder."""
Records = MemoryStorage | Mapping[str, object] | None
"""A storage, or the records of a new one."""
Meanwhile = Callable[[MemoryStorage], object] | None
"""What other clients do between the crash and the next execution."""

_T = TypeVar("_T")

STOPS_WITHIN = 10.0
"""Time after which a worker that was paused must have stopped, in seconds."""


@frozen
class Crash:
    """The worker of the step at `position` dies once: right after its storage call number `call` (from 1), or its
    update number `update` (reads do not count), or else at its end.

    What the step has done by then stays, but its outcome is lost; another worker executes it again.
    """

    position: int
    call: int | None = None
    update: int | None = None
    event: int | None = None
    """Of a flow, from 1; only `every_crash` sets it."""

    def __attrs_post_init__(self) -> None:
        if self.call is not None and self.update is not None:
            raise ValueError("give Crash either call or update, not both")


@frozen
class Execution:
    """The outcome of a run."""

    output: str
    steps: tuple[Step, ...]
    """The steps as in the reply to `result RUN`: worker, attempt, output, records read and written, …"""
    meta: Meta
    storage: MemoryStorage
    crash: Crash | None = None
    calls: tuple[int, ...] = ()
    """The number of storage calls of each step, in its last attempt."""
    reason: str = ""
    """Why a flow that was allowed to fail has failed."""


def run_chain(
    operators: Operators,
    input: object = "",
    storage: Records = None,
    crash: Crash | None = None,
    folder: str = "operators",
    meanwhile: Meanwhile = None,
    zombie: bool = False,
) -> Execution:
    """Run a chain in this process. An operator's exception propagates once its retries are exhausted.

    `meanwhile(storage)` is called between the crash and the recovery, to simulate other clients. With `zombie`, the
    worker pauses instead of dying and resumes during the recovery; its later calls have no effect.
    """
    return driven(execute_chain(operators, input, storage, crash, folder, meanwhile, zombie))


async def execute_chain(
    operators: Operators,
    input: object = "",
    storage: Records = None,
    crash: Crash | None = None,
    folder: str = "operators",
    meanwhile: Meanwhile = None,
    zombie: bool = False,
) -> Execution:
    """Like `run_chain`, on a running reactor, for `async` operators that await more than the storage."""
    listed = [operators] if callable(operators) or isinstance(operators, str) else operators
    kinds = [kind_of(each, folder) for each in listed]
    kept = storage if isinstance(storage, MemoryStorage) else MemoryStorage(storage)
    chain = tuple(Assignment(kind.__name__, at, f"w{at % 2 + 1}", "memory", 1) for at, kind in enumerate(kinds))
    meta = kept.new_run()
    request = Execute(
        meta=meta,
        input=encode(input, "the input"),
        next=0,
        size=len(chain),
        chain=chain,
        left=120.0,
        start=START,
        blobs=local_blobs(),
    )
    records: dict[tuple[int, str], RecordOnce] = {}
    run = LocalRun(kinds, kept, crash, meanwhile, zombie, live=lambda attempt: MemoryLive(records, attempt.next))
    done, calls = await run.execute(request)
    output = expanded(loaded(request.blobs, done.assignment.output))
    return Execution(output, tuple(steps(done.chain)), done.meta, kept, crash, calls)


def every_crash(
    operators: Operators,
    input: object = "",
    records: Mapping[str, object] | None = None,
    folder: str = "operators",
    meanwhile: Meanwhile = None,
    zombie: bool = False,
) -> Iterator[Execution]:
    """Execute the chain once for each moment at which a worker can die: after each storage call of each step, and at
    its end. `meanwhile` and `zombie` are those of `run_chain`."""
    calm = run_chain(operators, input, records, folder=folder)
    for position, calls in enumerate(calm.calls):
        for call in (*range(1, calls + 1), None):
            yield run_chain(operators, input, records, Crash(position, call), folder, meanwhile, zombie)


class NotDeterministic(Exception):
    """A replayed operator made a different storage call than in its first execution."""


class _Died(BaseException):
    """The worker dies. The operator cannot catch this exception as an Exception."""


@implementer(IStorage)
class _Mortal(Storage):
    """The storage of a step whose worker may die right after a call: `die` is called then, and raises or returns."""

    def __init__(self, storage: StepView, crash: Crash | None, die: Callable[[], None]) -> None:
        self.deadline = storage.deadline
        self._storage = storage
        self._left = (crash.call or crash.update) if crash is not None else None
        self._reads_count = crash is not None and crash.update is None
        self._die = die

    def call(self, request: Request) -> Any:
        try:
            return self._storage.call(request)
        finally:
            counts = isinstance(request, Update) or (self._reads_count and isinstance(request, Read))
            if self._left is not None and counts:
                self._left -= 1
                if not self._left:
                    self._die()


@implementer(IStorage)
class _Awaited(AsyncStorage):
    """The same for an `async` operator, which awaits every call."""

    def __init__(self, storage: _Mortal) -> None:
        self.deadline = storage.deadline
        self._storage = storage

    async def call(self, request: Request) -> Any:
        return self._storage.call(request)


class LocalRun:
    """One run: its steps are executed as by workers, one of which may die."""

    def __init__(
        self,
        kinds: Sequence[type[Any]],
        storage: MemoryStorage,
        crash: Crash | None,
        meanwhile: Meanwhile,
        zombie: bool,
        defaults: dict[int, str] | None = None,
        live: Callable[[Execute], LiveCalls] | None = None,
    ) -> None:
        """`defaults` keeps those that are generated for the input of each step, by position.

        `live` returns where an attempt's items and records of `once` go.
        """
        self._live = live
        self.awaited: Mapping[str, Version | None] = {}
        """What the failed step had read, if it has raised `Wait`."""
        self._defaults = {} if defaults is None else defaults
        self._kinds = kinds
        self._storage = storage
        self._client = MemoryClient(storage)
        self._crash = crash
        self._meanwhile = meanwhile
        self._zombie = zombie
        self._calls: dict[int, int] = {}
        self.stopped = False
        self.tries = 1
        """How often the step that failed was tried."""
        self.mark = NO_MARK
        """What the run had done when a step failed."""
        self.request: Execute | None = None
        """That of the latest attempt."""

    async def execute(self, request: Execute) -> tuple[Execute, tuple[int, ...]]:
        """Return the request after its last step, and the number of storage calls of each."""
        while True:
            request = await self._step(request)
            if request.next + 1 == request.size:
                return request, tuple(self._calls[position] for position in range(request.size))
            request = replace(request, next=request.next + 1)

    async def _step(self, request: Execute) -> Execute:
        """Execute the next step; return the request with its outcome."""
        tries, first = 0, ""
        history = History(request)
        if request.ask:
            shards = await self._client.fence(request.meta.run, request.epoch, self._storage.deadline)
            request, known = resume(request, shards)
            history = History(request, known)
        while True:
            kind = self._kinds[request.next]
            self.request = request
            if (outcome := committed(history, request)) is not None:
                return self._done(request, history, outcome)
            before = replace(request, meta=request.meta.copy())
            keep, link = partial(self._defaults.setdefault, request.next), link_of(request)
            view = StepView(self._storage, request.meta, history, request.known, keep)
            if self._live is not None:
                view.run.live = self._live(request)
                link.durability, link.emit = Durability.LIVE, view.run.live.emit
            dies = self._crash if self._crash is not None and self._crash.position == request.next else None
            go_on: Callable[[], None] | None = None
            try:
                if dies is not None and (dies.call or dies.update) and self._zombie:
                    output, go_on = self._paused(request, kind, view, dies, link)
                    if go_on is not None:
                        raise _Died
                else:
                    attempt = _output(request, kind, _Mortal(view, dies, _die), link)
                    output = await Deferred.fromCoroutine(attempt)  # in a context of its own
                if view.run.differs:
                    raise NotDeterministic(_text(request, first, view.run.differs))
                stop, output = (True, output.output) if isinstance(output, Stop) else (False, output)
                mark = history.end(output)
                if dies is not None:
                    raise _Died
            except _Died:
                self._crash = None
                if self._meanwhile is not None:
                    self._meanwhile(self._storage)
                worker = "w2" if request.assignment.worker == "w1" else "w1"
                request, known = await self._again(before, worker)
                if go_on is not None:
                    go_on()
                history = History(request, known)
            except Exception as problem:  # whatever an operator raises is its failure, as at a worker
                self.mark, self.awaited = history.mark, view.run.awaited
                if isinstance(problem, DidaError) and problem.code == NOT_DETERMINISTIC:
                    raise NotDeterministic(_text(request, first, view.run.differs or problem.words[0])) from None
                if view.run.differs:
                    raise NotDeterministic(_text(request, first, view.run.differs)) from None
                if tries >= getattr(kind, "retries", 0) or is_final(kind, problem):
                    self.tries = tries + 1
                    raise
                tries, first = tries + 1, f" {raised(problem).reason}; then"
                meta = replace(before.meta, after=request.meta.after)
                request = replace(before, meta=meta).with_step(attempt=request.assignment.attempt + 1)
                history.begin()
            else:
                outcome = Outcome(output, view.run.records, mark, view.run.known, stop, tuple(link.warnings))
                return self._done(request, history, outcome)

    def _done(self, request: Execute, history: History, it: Outcome) -> Execute:
        self._calls[request.next], self.stopped = history.calls, it.stop
        done = request.with_step(
            output=it.output, records=it.records, after=dict(request.meta.after), mark=it.mark, warnings=it.warnings
        )
        done = replace(done, number=history.number, bytes=history.bytes, kept=history.travelling(), known=it.known)
        return replace(done, size=done.next + 1, chain=done.chain[: done.next + 1]) if it.stop else done

    async def _again(self, request: Execute, worker: str) -> tuple[Execute, dict[int, Kept]]:
        """Return the request of a new execution, and what is known of the older ones, which are fenced."""
        epoch = Epoch(request.epoch.number + 1, "test")
        request = replace(request, epoch=epoch).with_step(worker=worker, attempt=request.assignment.attempt + 1)
        return resume(request, await self._client.fence(request.meta.run, epoch, self._storage.deadline))

    def _paused(
        self, request: Execute, kind: type[Any], view: StepView, crash: Crash, link: StepLink
    ) -> tuple[str | Stop, Callable[[], None] | None]:
        """Execute the step in a thread, up to the crash. Return its output, or how to let it go on to its end."""
        news: SimpleQueue[Any] = SimpleQueue()
        resumed = Event()

        def pause() -> None:
            news.put(None)
            resumed.wait()

        def work() -> None:
            try:
                news.put((driven(_output(request, kind, _Mortal(view, crash, pause), link)), None))
            except BaseException as problem:  # noqa: BLE001 - it is raised below, or of a zombie
                news.put(("", problem))

        def go_on() -> None:
            resumed.set()
            try:
                news.get(timeout=STOPS_WITHIN)
            except Empty:
                raise RuntimeError(
                    f"the paused worker kept running for more than {STOPS_WITHIN} s: let the operator propagate its "
                    f"storage error"
                ) from None

        Thread(target=work, daemon=True).start()
        first = news.get()
        if first is None:
            return "", go_on
        output, problem = first
        if problem is not None:
            raise problem
        return output, None


def _die() -> None:
    raise _Died


def _text(request: Execute, first: str, what: str) -> str:
    step = request.assignment
    return f"{step.operator} at position {step.position} on {step.worker}{first}, {what}"


async def _output(request: Execute, kind: type[Any], storage: _Mortal, link: StepLink) -> str | Stop:
    asynchronous = inspect.iscoroutinefunction(kind.process_record)
    may_block.set(True)
    shown = _Awaited(storage) if asynchronous else storage
    try:
        output = call_operator(kind, shown, link, request.step_meta(), request.input, request.previous_output)
        if hasattr(kind, "_dida_run") and asyncio._get_running_loop() is None:  # a framework has its own way
            output = kind._dida_run(_closing_resources(output))
        elif asynchronous and getattr(kind, "loop", "") == "asyncio":
            with ThreadPoolExecutor(1) as thread:  # a separate loop, whatever runs here
                output = thread.submit(copy_context().run, asyncio.run, _closing_resources(output)).result()
        elif asynchronous:
            output = await output
    except Stop as stop:
        return stop
    try:
        return output_of(output)
    except NotAnOutput as problem:
        raise NotAnOutput(f"{kind.__name__} {problem}") from None


async def _closing_resources(step: Coroutine[Any, Any, _T]) -> _T:
    """Run a step, then close the asynchronous resources, which cannot outlive its loop."""
    try:
        return await step
    finally:
        await asyncio.to_thread(close_resources, [each for each in open_resources() if each.asynchronous])


def kind_of(operator: Operator, folder: str) -> type[Any]:
    """Return an operator's class. For a name, a function that the test has imported comes first, so patches apply."""
    app = app_for(folder)
    if not isinstance(operator, str):
        kind = operator if isinstance(operator, type) else definition_of(operator).kind
        return app.wrap(kind) if app else kind
    if app is not None:
        return app.find(operator)
    within = os.path.join(os.path.abspath(folder), "")
    for name, module in sys.modules.copy().items():
        imported = str(getattr(module, "__dict__", {}).get("__file__")).startswith(within) and not name.startswith(
            PREFIX
        )
        if imported and (definition := definition_in(module, operator)):
            return definition.kind
    return OperatorFolder(folder).find(operator)


def driven(work: Coroutine[Any, Any, _T]) -> _T:
    """Return the result of a coroutine that awaits nothing but the storage in memory."""
    try:
        work.send(None)
    except StopIteration as end:
        result: _T = end.value
        return result
    work.close()
    raise RuntimeError("an operator awaits more than its storage: await execute_chain(…) in a test with a reactor")
