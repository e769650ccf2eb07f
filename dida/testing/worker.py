"""The workers of a test: they drive the real `StepMachine`, and perform its effects in memory.

A pause between two attempts takes no time. On request, one worker dies in the middle of a step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from queue import Empty, SimpleQueue
from threading import Event, Thread
from typing import Any

from attrs import frozen
from msgspec.structs import replace

from dida.errors import DidaError
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.journal import History
from dida.protocols.wire.messages import Epoch, Ok, Read, Request, Update
from dida.testing.host import InTest
from dida.testing.memory import MemoryClient, MemoryStorage, driven
from dida.worker.core import effects
from dida.worker.core.budget import Budget
from dida.worker.core.effects import Outcome, StepFailed, StepLost, StepSuperseded
from dida.worker.core.reports import Outcomes
from dida.worker.core.state import WorkerState
from dida.worker.core.step import StepMachine
from dida.worker.core.timing import Timing
from dida.worker.hosts.connection import Connection
from dida.worker.runner import messages as m
from dida.worker.runner.policy import Operator
from dida.worker.runner.printing import Printed
from dida.worker.server.run_storage import LiveCalls, RunStorage

STOPS_WITHIN = 10.0
"""The seconds within which a paused zombie worker must stop after it is fenced and resumed."""
MAX_ATTEMPTS = 10_000
"""The most attempts at a step that is retried on its worker.

The test cannot change anything between these attempts, so more of them would not help.
"""

Meanwhile = Callable[[MemoryStorage], object] | None
"""An optional callback that changes the storage between a crash and the next execution, as other clients might."""


@frozen
class Crash:
    """The worker of the step at `position` dies once.

    With `call`, it dies right after the storage call with that number, counting from 1. `update` is the same, but does
    not count reads. If only `position` is given, the worker dies at the end of the step.

    What the step has done by then stays, but its outcome is lost. Another worker executes the step again.
    """

    position: int
    call: int | None = None
    update: int | None = None
    event: int | None = None
    """For a flow, the number of the turn before which the crash happens, counting from 1.

    A turn is one stretch of the flow's code between two waits. Only `every_crash` sets this field.
    """
    sql_commit: int | None = None
    """The number of the run's SQL commit right after which the worker dies, counting from 1."""

    def __attrs_post_init__(self) -> None:
        if self.call is not None and self.update is not None:
            raise ValueError("give Crash either call or update, not both")


class _Died(BaseException):
    """Simulates the death of a worker. It is a BaseException, so that `except Exception` does not catch it."""


class Surroundings:
    """The hooks through which a test's workers reach their environment.

    `now` is their clock, and `wall` gives the time of day.
    """

    def __init__(self, now: Callable[[], float], wall: Callable[[], float]) -> None:
        self.now = now
        self.wall = wall

    def operator(self, request: Execute) -> Operator:
        """Return the operator of the request's next step. Raises StepFailed."""
        raise NotImplementedError

    def live(self, request: Execute) -> LiveCalls | None:
        """Return the handler of an attempt's `emit` and `once` calls, or None if its run does not support them."""
        raise NotImplementedError

    def keep_defaults(self, request: Execute, text: str) -> str:
        """Store `text` as the step's generated default arguments, unless some are already stored.

        Return the stored defaults.
        """
        raise NotImplementedError

    def printed(self, request: Execute) -> Printed:
        """Return the collector of what the step prints."""
        return Printed()

    def report(self, message: Request) -> None:
        """Deliver a worker's report to the scheduler."""
        raise NotImplementedError

    def dies_after_sql_commit(self) -> bool:
        """Take note that an SQL step has committed, and return True if its worker is to die now."""
        return False

    def take_turn(self, turn: Turn) -> Mapping[str, Any] | None:
        """Run a flow's turn and return the fields of its reply, or return None to leave the turn to the scheduler."""
        return None


class LocalWorkers:
    """Executes the steps of one run in the test's process, optionally simulating a worker's crash."""

    def __init__(
        self,
        storage: MemoryStorage,
        surroundings: Surroundings,
        crash: Crash | None = None,
        meanwhile: Meanwhile = None,
        zombie: bool = False,
    ) -> None:
        self.calls: dict[int, int] = {}
        """For each step, the number of storage calls in its last attempt."""
        self.failure: StepFailed | None = None
        """The failure of the latest attempt, or None if it did not fail."""
        self.error: BaseException | None = None
        """The exception that the operator raised in the latest attempt, if any."""
        self.origin: BaseException | None = None
        """The task's original exception in the latest attempt. It differs from `error` if a framework converted it."""
        self.request: Execute | None = None
        """The request of the latest attempt, or of the latest step if that needed no attempt."""
        self._storage = storage
        self._client = MemoryClient(storage)
        self._surroundings = surroundings
        self._crash = None if crash and crash.sql_commit else crash
        self._meanwhile = meanwhile
        self._zombie = zombie
        self._resume_zombie: Callable[[], None] | None = None

    async def execute(self, request: Execute) -> None:
        """Execute the steps from the request's next one on, until the run has been reported as ended or failed."""
        following: Execute | None = request
        while following is not None:
            accepted = replace(following, meta=following.meta.copy())
            try:
                following = await self._step(following)
            except _Died:
                following = self._after_crash(accepted)

    async def attempt_once(self, request: Execute) -> Outcome:
        """Make a single attempt at the request's next step, without retries. Raises StepFailed."""
        attempt = effects.Attempt(request, History(request), Budget(request, self._surroundings.now()))
        return await self._attempt(attempt, self._surroundings.printed(request))

    async def _step(self, request: Execute) -> Execute | None:
        """Run one step's state machine, and return the request that it hands to the next worker, if any."""
        around, id = self._surroundings, request.assignment.worker
        state = WorkerState(id, f"{id}.test", around.now, Outcomes(), Timing(choose_after=inf))
        state.on_execute(request)
        printed = around.printed(request)
        work = StepMachine(state, request, around.wall(), printed.end).run()
        self.request = request
        following, result = None, None
        try:
            while True:
                effect = work.throw(result) if isinstance(result, Exception) else work.send(result)
                if isinstance(effect, effects.Offer):
                    following = effect.request
                try:
                    result = await self._perform(effect, printed)
                except (StepFailed, StepLost, StepSuperseded, DidaError) as problem:
                    result = problem
        except StopIteration:
            return following
        finally:
            work.close()

    async def _perform(self, effect: effects.Effect, printed: Printed) -> Any:
        match effect:
            case effects.Attempt():
                return await self._attempt(effect, printed)
            case effects.Fence(request):
                groups = await self._client.fence(request.meta.run, request.epoch, self._storage.deadline)
                if (resume := self._resume_zombie) is not None:
                    self._resume_zombie = None
                    resume()
                return groups
            case effects.Report(message):
                self._surroundings.report(message)
            case effects.TakeTurn(turn):
                return self._surroundings.take_turn(turn)
            case effects.Pause() if self.request is not None and self.request.assignment.attempt >= MAX_ATTEMPTS:
                self.error = None
                raise StepFailed(f"still raised dida.Retry after {MAX_ATTEMPTS:,} attempts: test it in a durable run")
            case effects.Offer():
                return Ok()
            case effects.Ask():
                return Ok(("0",))  # a permit of a queue with a rate, for which no retry has to wait
        return None

    async def _attempt(self, effect: effects.Attempt, printed: Printed) -> Outcome:
        request = self.request = effect.request
        self.failure = self.error = None
        crash = self._crash if self._crash is not None and self._crash.position == request.next else None
        try:
            if crash is not None and (crash.call or crash.update) and self._zombie:
                outcome = self._attempt_with_pause(effect, printed, crash)
            else:
                outcome = await self._execute(effect, printed, crash, _Died)
        except StepFailed as problem:
            self.failure = problem
            raise
        if crash is not None:
            raise _Died
        self.calls[request.next] = effect.history.calls
        return outcome

    async def _execute(
        self, effect: effects.Attempt, printed: Printed, crash: Crash | None, on_crash: Callable[[], _Died | None]
    ) -> Outcome:
        request, around, budget = effect.request, self._surroundings, effect.budget
        operator = around.operator(request)
        storage = RunStorage(
            self._client,
            request.meta,
            self._storage.deadline,
            effect.history,
            known=request.known,
            keep_defaults=lambda text: around.keep_defaults(request, text),
        )
        storage.live = around.live(request)
        budget.set_exempt(operator.policy.declared, around.now())
        host, deaths = InTest(operator, self._client), list[_Died]()
        if crash is not None and (crash.call or crash.update):
            host.after_call = _countdown(crash, on_crash, deaths)

        def after_sql_commit() -> _Died | None:
            if not around.dies_after_sql_commit():
                return None
            deaths.append(_Died())
            return deaths[0]

        host.after_sql_commit = after_sql_commit
        host.receipt_suffix = self._storage.receipt_suffix
        connection = Connection(request, operator.policy, storage, operator.policy.timeout, budget, printed)
        try:
            return await connection.execute(host.execute, effect.history)
        finally:
            self.error = host.error
            self.origin = host.origin
            if deaths:
                raise deaths[0]

    def _attempt_with_pause(self, effect: effects.Attempt, printed: Printed, crash: Crash) -> Outcome:
        """Execute the attempt as a zombie, in a thread that blocks at the crash point until it has been fenced."""
        news: SimpleQueue[Outcome | BaseException] = SimpleQueue()
        resumed = Event()

        def pause() -> None:
            news.put(_Died())
            resumed.wait()

        def work() -> None:
            try:
                news.put(driven(self._execute(effect, printed, crash, pause)))
            except BaseException as problem:  # noqa: BLE001 - it is raised below, unless it is a zombie's
                news.put(problem)

        def resume() -> None:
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
        if isinstance(first, _Died):
            self._resume_zombie = resume
        if isinstance(first, BaseException):
            raise first
        return first

    def _after_crash(self, accepted: Execute) -> Execute:
        """Return the request with which another worker executes the step again, as a scheduler would send it."""
        assert self.request is not None
        self._crash = None
        if self._meanwhile is not None:
            self._meanwhile(self._storage)
        again = replace(accepted, epoch=Epoch(self.request.epoch.number + 1, "test"), ask=True)
        worker = "w2" if accepted.assignment.worker == "w1" else "w1"
        return again.with_step(worker=worker, attempt=self.request.assignment.attempt + 1)


def _countdown(
    crash: Crash, on_crash: Callable[[], _Died | None], deaths: list[_Died]
) -> Callable[[m.Call], BaseException | None]:
    """Return a hook that counts storage calls, and calls `on_crash` after the one that `crash` specifies."""
    left = crash.call or crash.update or 0
    counted: Sequence[type[Request]] = (Update,) if crash.update else (Update, Read)

    def after_call(call: m.Call) -> BaseException | None:
        nonlocal left
        if not isinstance(call.request, tuple(counted)):
            return None
        left -= 1
        if left or (death := on_crash()) is None:
            return None
        deaths.append(death)
        return death

    return after_call
