"""A runner's side of its steps: it calls the operators, and passes their storage calls and output to the worker."""

from __future__ import annotations

import os
from collections.abc import Callable, MutableMapping
from concurrent.futures import Executor
from contextvars import Context
from itertools import count
from queue import Empty, SimpleQueue
from threading import RLock
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from dida.chains.worker.effects import StepFailed
from dida.client.verbs import decode_result, encode_call
from dida.errors import TIMED_OUT, DidaError, Unavailable
from dida.functions.attempt import call_operator
from dida.functions.definition import Stop
from dida.functions.link import StepLink
from dida.functions.storage import AsyncStorage, Storage
from dida.interfaces import IStorage
from dida.protocols import tracing
from dida.runner import messages as m
from dida.runner.interrupts import interrupts
from dida.runner.loader import InProcess, lacking, outcome_of, output_from, split_result
from dida.runner.log_lines import LineCutter
from dida.runner.loops import AsyncioStorage, Loop
from dida.runner.policy import ExecutionPolicy
from dida.runner.printing import MAX_PRINTED, Printed
from dida.runner.process.children import end_forked_child
from dida.wire import grammar
from dida.wire.logs import STDOUT
from dida.wire.messages import Request

MARGIN = 2.0
"""Seconds that a thread waits beyond the deadline of a storage call, for the worker's error."""
FOREVER = 10.0**8
"""The worker enforces the timeouts."""
GATHER, MAX_GATHERED = 0.02, 100
"""Emitted items share a message for so many seconds, or until there are so many."""
ENDED = "the step has ended: its storage is closed"


class Pipes:
    """The pipes to the worker. Any thread may send; the reactor reads."""

    def __init__(self) -> None:
        for descriptor in (m.FROM_WORKER, m.TO_WORKER):
            os.set_inheritable(descriptor, False)
            os.set_blocking(descriptor, True)
        self.forked = False
        """True in a child that users' code has forked."""
        self._lock = RLock()
        self._lines = grammar.LineBuffer(m.MAX_LINE)
        self._decode = grammar.decoder_of(m.ToRunner).decode

    def first_line(self) -> bytes:
        """Wait for the worker's first line. It sends nothing else until the runner has loaded its code."""
        while not (lines := self._lines.take(data := os.read(m.FROM_WORKER, 65536))):
            if not data:
                os._exit(1)
        return lines[0]

    def listen(self, reactor: Any, take: Callable[[m.ToRunner], None], on_closed: Callable[[], None]) -> None:
        """Pass each message to `take`."""
        self._take, self._on_closed = take, on_closed
        reactor.addReader(self)

    def send(self, message: m.Message) -> None:
        """Write a message."""
        data = grammar.to_json(message) + b"\n"
        with self._lock:
            try:
                while data:
                    data = data[os.write(m.TO_WORKER, data) :]
            except BrokenPipeError:
                os._exit(1)  # the worker is gone

    def after_fork(self) -> None:
        """Let a forked child write, to nowhere, although another thread held the lock."""
        self._lock, self.forked = RLock(), True

    # --- IReadDescriptor ------------------------------------------------------------------------

    def fileno(self) -> int:
        return m.FROM_WORKER

    def logPrefix(self) -> str:
        return "runner"

    def doRead(self) -> None:
        if not (data := os.read(m.FROM_WORKER, 262144)):
            self._on_closed()
        for line in self._lines.take(data):
            self._take(self._decode(line))

    def connectionLost(self, reason: Failure) -> None:
        self._on_closed()


class RunnerStep:
    """One attempt. It removes itself from `steps` when it has ended."""

    def __init__(self, reactor: Any, pipes: Pipes, start: m.Start, steps: MutableMapping[int, RunnerStep]) -> None:
        self.link = StepLink(*start.link)
        self.link.emit = self._emit
        self._items: list[tuple[str, tuple[str, ...]]] = []
        self._items_lock = RLock()
        self.deadline = start.deadline
        self._reactor = reactor
        self._pipes = pipes
        self._start = start
        self._steps = steps
        self._printed = _Forwarded(pipes, start.id)
        self._numbers = count()
        self._calls: dict[int, Callable[[dict[str, Any]], object]] = {}
        self._loop: Loop | None = None
        self._work: Deferred[Any] | None = None

    def run(self, kind: type[Any], policy: ExecutionPolicy, here: InProcess, threads: Executor) -> None:
        """Call the operator in a thread, on the asyncio loop or on the reactor."""
        try:
            if self.link.ended:
                raise StepFailed("was not executed: it has ended")
            self._loop = here.loop_for(policy)
            if not policy.asynchronous:
                threads.submit(Context().run, self._in_thread, kind, policy)
                return
        except RuntimeError:
            self.link.ended = True  # it is queued nevertheless
            self.fail(lacking("threads (ulimit -u)"))
            return
        except StepFailed as problem:
            self.fail(problem)
            return
        storage = _AwaitedStorage(self)
        if self._loop is not None:
            shown = AsyncioStorage(self._reactor, storage, self._loop)
            self._work = here.loops.run(self._loop, lambda: self._on_loop(kind, shown), FOREVER, self._printed)
        else:
            printing = self._printed.enter()
            self._work = Deferred.fromCoroutine(interrupts.execute(lambda: self._call(kind, storage)))
            self._printed.leave(printing)
        self._work.addBoth(lambda result: self._finish(kind, policy, *split_result(result)))

    def _emit(self, value: str, once: tuple[str, ...]) -> None:
        with self._items_lock:
            self._items.append((value, once))
            if len(self._items) == 1:
                self._reactor.callFromThread(self._reactor.callLater, GATHER, self._send_items)
            elif len(self._items) >= MAX_GATHERED:
                self._send_items()

    def _send_items(self) -> None:
        if self._items:
            with self._items_lock:
                self._pipes.send(m.Emitted(self._start.id, self._items))
                self._items = []

    def _call(self, kind: type[Any], storage: object) -> Any:
        start = self._start
        tracing.activate(start.meta.traceparent)
        return call_operator(kind, storage, self.link, start.meta, start.input, start.previous_output)

    async def _on_loop(self, kind: type[Any], storage: object) -> Any:
        try:
            output = await self._call(kind, storage)
        except BaseException as problem:
            if self._pipes.forked:
                end_forked_child(problem)
            raise
        if self._pipes.forked:
            end_forked_child(None)
        return output

    def _in_thread(self, kind: type[Any], policy: ExecutionPolicy) -> None:
        self._printed.enter()
        try:
            output = None if self.link.ended else self._call(kind, _BlockingStorage(self))
        except BaseException as problem:  # noqa: BLE001 - SystemExit, too, is an outcome
            self._finish(kind, policy, None, problem)
        else:
            self._finish(kind, policy, output, None)

    def _finish(self, kind: type[Any], policy: ExecutionPolicy, output: Any, problem: BaseException | None) -> None:
        if self._pipes.forked:
            end_forked_child(problem)
        try:
            outcome = output_from(outcome_of(kind, policy, output, problem), len(self._calls))
        except StepFailed as failed:
            self.fail(failed)
        else:
            self._end(*((outcome.output, True) if isinstance(outcome, Stop) else (outcome, False)))

    def fail(self, it: StepFailed) -> None:
        """End the attempt with a failure."""
        self._end(m.Failed(str(it), it.lack, it.final, it.error, it.trace), False)

    def _end(self, outcome: str | m.Failed, stop: bool) -> None:
        if self._steps.pop(self._start.id, None) is not None:
            self.link.ended = True
            self._printed.end()
            self._send_items()
            self._pipes.send(m.Done(self._start.id, outcome, stop, self.link.warnings))
            for take in list(self._calls.values()) if self._work is None else ():  # of threads that it has left behind
                take({"error": "unavailable", "words": [ENDED]})

    def on_message(self, message: m.Message) -> None:
        """Take a message from the worker."""
        if isinstance(message, m.Result):
            if take := self._calls.pop(message.number, None):
                take(message.reply)
        elif isinstance(message, m.Settle):
            if self._loop is None:
                self._pipes.send(m.Settled(message.id))
            else:
                self._loop.after_effects(lambda: self._pipes.send(m.Settled(message.id)))
        else:
            self.link.ended = True
            if self._work is not None:
                self._work.cancel()

    def send_call(self, request: Request, take: Callable[[dict[str, Any]], object]) -> int:
        """Send a storage call, whose reply goes to `take`, and return its number. Raises DidaError."""
        if self.link.ended:
            raise Unavailable(ENDED)
        call, number = encode_call(request, m.MAX_LINE // 2), next(self._numbers)  # the worker applies --max-line
        self._calls[number] = take
        self._send_items()
        self._pipes.send(m.Call(self._start.id, number, call["call"], call["arguments"]))
        return number

    def abandon(self, number: int) -> None:
        """Cancel a storage call."""
        if self._calls.pop(number, None) is not None:
            self._pipes.send(m.Abandon(self._start.id, number))


def _result_of(request: Request, reply: dict[str, Any]) -> Any:
    if "error" in reply:
        raise DidaError(reply["error"], *reply["words"])
    return decode_result(request, reply["answer"])


@implementer(IStorage)
class _BlockingStorage(Storage):
    def __init__(self, step: RunnerStep) -> None:
        self.deadline = step.deadline
        self._step = step

    def call(self, request: Request) -> Any:
        replies: SimpleQueue[dict[str, Any]] = SimpleQueue()
        self._step.send_call(request, replies.put)
        try:
            return _result_of(request, replies.get(timeout=self.deadline + MARGIN))
        except Empty:
            raise DidaError(TIMED_OUT, f"no reply within {self.deadline + MARGIN:g} s") from None


@implementer(IStorage)
class _AwaitedStorage(AsyncStorage):
    """For the reactor's thread. After the step's end it never answers, so that a coroutine stops at its next call."""

    def __init__(self, step: RunnerStep) -> None:
        self.deadline = step.deadline
        self._step = step

    def call(self, request: Request) -> Deferred[Any]:
        number = -1
        reply: Deferred[Any] = Deferred(lambda cancelled: self._step.abandon(number))
        try:
            number = -1 if self._step.link.ended else self._step.send_call(request, reply.callback)
        except DidaError as problem:
            reply.errback(problem)
        return reply.addCallback(lambda reply: _result_of(request, reply))


class _Forwarded(Printed):
    """Sends what a step prints to the worker, which keeps and logs it."""

    def __init__(self, pipes: Pipes, id: int) -> None:
        self._pipes = pipes
        self._id = id
        self._bytes = 0
        self._cutter = LineCutter(lambda level, text: pipes.send(m.PrintLine(id, level, text)))

    def write(self, data: bytes, level: str = STDOUT) -> None:
        if kept := data[: max(0, MAX_PRINTED - self._bytes)]:
            self._pipes.send(m.Print(self._id, kept))
        self._bytes += len(data)
        self._cutter.write(data, level)

    def end(self) -> str:
        if self._bytes:
            self._cutter.end()
        if self._bytes > MAX_PRINTED:
            self._pipes.send(m.Print(self._id, b"", self._bytes - MAX_PRINTED))
        return ""
