"""Runs the turns of flows in a separate thread pool, so that neither busy operators nor a looping flow delay others.

A turn that was sent along with a step runs in the thread that has executed the step. Nobody waits long for its answer.
If that is late or missing, the leader sends the turn again, and whatever is wrong with it is reported then.
"""

from __future__ import annotations

import ctypes
import traceback
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from math import inf
from threading import Lock, get_ident
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from dida.blobs.references import PREFIX
from dida.errors import Unavailable
from dida.functions.definition import may_run_ahead
from dida.functions.flows.definition import FlowDefinition
from dida.functions.flows.errors import place
from dida.functions.flows.large import fetch, needs_fetching, save
from dida.functions.flows.replay import Replay
from dida.functions.flows.sessions import Sessions
from dida.protocols.line_client import ignored
from dida.protocols.wire.flows import TURN_SECONDS, Turn, Turned
from dida.worker.core.budget import MIN_EXTENSION
from dida.worker.core.effects import NotLoaded, StepFailed
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.source import Code
from dida.worker.runner.finding import check_origin
from dida.worker.runner.flow_memory import FlowMemory
from dida.worker.runner.interrupts import Blocked
from dida.worker.runner.loader import Loader
from dida.worker.runner.printing import FlowPrinted
from dida.worker.runner.stacks import current_frames
from dida.worker.runner.thread_times import Starvation, StarvationMeter
from dida.worker.runner.threads import Threads, TimedOut

T = TypeVar("T")

THREADS = 8
MAX_TIMEOUT_DRIFT_SECONDS = 1.0
"""How many seconds late or early a turn's timeout may fire, and still count as the flow's fault.

A larger error is blamed on the worker's load.
"""
MAX_CONVERSION_SECONDS = 25.0
"""The most seconds that a turn in the turn pool may spend encoding and decoding values without using up its limit.

That time still counts towards the deadline of the turn's request. An interrupted turn in a step's thread also gets this
long to end, before it counts as stuck.
"""
MIN_STARVATION_SECONDS = 0.25
"""A turn in the turn pool that waits over this many seconds for a CPU gets that time back."""
MAX_EVICTIONS_PER_TRIM = 200
"""The most cached flows that one call of `trim` evicts."""
CLOSE_DEADLINE = 40.0
"""How many seconds a flow that `trim` has evicted may wait for a thread to close it."""
_UNTIMED = nullcontext()


class _Stopwatch:
    """Adds up the time inside its `with` blocks. Another thread may read it."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._state: tuple[float, float | None] = 0.0, None
        """The seconds of the blocks that have ended, and the start of the current one."""

    @property
    def seconds(self) -> float:
        total, began = self._state
        return total if began is None else total + self._now() - began

    def __enter__(self) -> None:
        self._state = self.seconds, self._now()

    def __exit__(self, *failure: object) -> None:
        self._state = self.seconds, None


class Turns:
    """Runs the turns of one process's flows, and caches the flows between turns.

    `max_memory` is --max-runner-memory in bytes, or 0.
    """

    def __init__(self, reactor: Any, loader: Loader, limit: float = TURN_SECONDS, max_memory: int = 0) -> None:
        self._now: Callable[[], float] = reactor.seconds
        self._loader = loader
        self._limit = limit
        self._threads = Threads(reactor, THREADS, spare=10 * THREADS)
        self._transfers = Threads(reactor, THREADS, spare=THREADS)
        memory = FlowMemory(self._now, max_memory)
        self._sessions = Sessions(has_room=memory.has_room, now=self._now, may_grow=memory.may_grow)
        self._meter = StarvationMeter()
        self._running: dict[Replay, tuple[int, float]] = {}
        """The thread id and the start time of each turn that is running in the turn pool."""
        self._attached: dict[Replay, tuple[int, float]] = {}
        """The thread id and the start time of each turn in a step's thread, until it ends or is interrupted."""
        self._late: dict[Replay, float] = {}
        """The time of interruption for each overdue turn that is still running in a step's thread."""
        self._lock = Lock()
        """Guards the flow cache, and keeps a thread from leaving its turn while it is being interrupted."""
        self._printed: WeakKeyDictionary[Replay, FlowPrinted] = WeakKeyDictionary()

    @property
    def stuck(self) -> int:
        """The number of threads in which a flow has run out of time and has not ended."""
        return self._threads.stuck + sum(
            self._now() > since + MAX_CONVERSION_SECONDS for since in list(self._late.values())
        )

    def stop(self) -> None:
        """Let the threads end."""
        self._threads.stop()
        self._transfers.stop()

    async def take(self, turn: Turn, code: Code) -> Turned | None:
        """Run a flow until it next waits (one turn), and return its reply.

        Return None if the turn continues a flow that is not cached in this process. Raises StepFailed if the flow must
        wait for its code or for another worker. May also raise Unavailable.
        """
        with self._lock:
            replay = self._sessions.take(turn)
        self._close_evicted(turn.deadline)
        if replay is None and turn.number:
            return None
        try:
            replay = replay or await self._begin(turn, code)
        except StepFailed as problem:
            if problem.lack or isinstance(problem, NotLoaded):
                raise
            return Turned(problem=str(problem))
        try:
            if needs_fetching(replay, turn):
                turn = await self._with_blobs(partial(fetch, replay, turn), turn.deadline)
            turned = await self._bounded(replay, partial(replay.take, turn), turn.deadline)
            if replay.unsaved and not (turned.fatal or turned.problem):
                turned = await self._with_blobs(partial(save, replay, turn, turned), turn.deadline)
        except Unavailable:
            if not replay.closed:
                Deferred.fromCoroutine(self._bounded(replay, replay.close, turn.deadline)).addErrback(ignored)
            raise
        with self._lock:
            self._sessions.keep(turn, replay, turned)
        return self._with_printed(replay, turned)

    def take_here(self, turn: Turn) -> Turned | None:
        """Run the turn that follows a step, in the calling thread.

        Return its reply, or None if the leader has to send the turn itself.
        """
        with self._lock:
            is_wanted = self._sessions.expects(turn) and not turn.events[0].value.startswith(PREFIX)
            replay = self._sessions.take(turn) if is_wanted else None
            if replay is None:
                return None
            self._attached[replay] = get_ident(), self._now()
        replay.converting = _UNTIMED
        turned = None
        try:
            try:
                taken = replay.take(turn)
                turned = save(replay, turn, taken) if replay.unsaved and not (taken.fatal or taken.problem) else taken
            finally:
                with self._lock:  # no interruption is sent after this
                    self._attached.pop(replay, None)
        except (Unavailable, Blocked):
            turned = None
        with self._lock:
            if self._late.pop(replay, None) is not None:
                turned = None
            if turned is None or turn.run in self._sessions:
                self._sessions.evicted.append(replay)
            else:
                self._sessions.keep(turn, replay, turned)
        return None if turned is None else replace(self._with_printed(replay, turned), time=turn.events[0].time)

    def interrupt_late(self) -> None:
        """Interrupt each overdue turn that is running in a step's thread. Call this periodically."""
        with self._lock:
            for replay, (thread, began) in list(self._attached.items()):
                if self._now() > began + self._limit:
                    del self._attached[replay]
                    self._late[replay] = self._now()
                    replay.closed = True
                    _interrupt(thread)

    def trim(self) -> None:
        """Evict some surplus cached flows that have expired or do not fit in memory. Call this periodically."""
        with self._lock:
            self._sessions.trim(MAX_EVICTIONS_PER_TRIM)
        self._close_evicted(CLOSE_DEADLINE)

    def _close_evicted(self, deadline: float) -> None:
        while self._sessions.evicted:
            evicted = self._sessions.evicted.pop()
            Deferred.fromCoroutine(self._bounded(evicted, evicted.close, deadline)).addErrback(ignored)

    def _with_printed(self, replay: Replay, turned: Turned) -> Turned:
        return replace(turned, printed=self._printed[replay].take_lines())

    async def _with_blobs(self, work: Callable[[], T], seconds: float) -> T:
        result: T | TimedOut = await self._transfers.run(work, seconds, seconds)
        if isinstance(result, TimedOut):
            raise Unavailable(f"the blob store has not answered within {seconds:g} s")
        return result

    async def _begin(self, turn: Turn, code: Code) -> Replay:
        definition = code.known(turn.flow) or await self._loader.find(turn.flow, turn.deadline, code, turn.code)
        check_origin(code, turn.flow, turn.file)
        if not isinstance(definition, FlowDefinition):
            raise StepFailed("is no longer a flow")
        replay = definition.replay(turn.run, turn.input, turn.scheduled)
        replay.mistakes.strict = isinstance(code, AppCode)
        replay.may_run_ahead = lambda target: may_run_ahead(code.known(target) if isinstance(target, str) else target)
        outputs = replay.outputs
        self._printed[replay] = FlowPrinted(lambda: outputs.is_replaying)
        replay.prepare(self._printed[replay].enter)
        return replay

    async def _bounded(self, replay: Replay, work: Callable[[], Any], deadline: float) -> Turned:
        converting = _Stopwatch(self._now)
        starvation: Starvation | None = None

        def time_left() -> float:
            began = self._running.get(replay, (0, -inf))[1]
            starved = starvation.seconds if starvation is not None else 0.0
            excused = min(converting.seconds, MAX_CONVERSION_SECONDS) + (
                starved if starved > MIN_STARVATION_SECONDS else 0.0
            )
            return began + self._limit + excused - self._now()

        def extension() -> float:
            return max(left, MIN_EXTENSION) if (left := time_left()) > 0 else 0.0

        def call() -> Any:
            nonlocal starvation
            starvation = self._meter.start(self._now())
            replay.converting = converting
            self._running[replay] = get_ident(), self._now()
            try:
                return work()
            finally:
                with self._lock:
                    del self._running[replay]

        result: Turned | TimedOut = await self._threads.run(call, self._limit, deadline, extension=extension)
        if not isinstance(result, TimedOut):
            return result
        replay.closed, left = True, time_left()
        with self._lock:  # the thread cannot leave the call meanwhile
            if running := self._running.get(replay):
                frames = list(traceback.walk_stack(current_frames()[running[0]]))
                _interrupt(running[0])
        if running is None or abs(left) > MAX_TIMEOUT_DRIFT_SECONDS:
            raise Unavailable("the worker was too busy for the turn")
        where = place(reversed(frames), replay.file)
        if converting.seconds >= MAX_CONVERSION_SECONDS:
            return Turned(
                fatal=f"took over {MAX_CONVERSION_SECONDS:g} s to encode or decode values{where}: pass a dida.Blob"
            )
        return Turned(
            fatal=f"ran for {self._limit:g} s without waiting{where}: end the loop, or move the work into a task"
        )


def _interrupt(thread: int) -> None:
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(Blocked))
