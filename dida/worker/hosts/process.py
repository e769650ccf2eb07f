"""A worker's side of one runner (`dida.runner.shared`), and of the steps in it."""

from __future__ import annotations

import json
import os
import select
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError, Deferred, fail, maybeDeferred, succeed
from twisted.internet.protocol import ProcessProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida.chains.records import StepMeta
from dida.chains.worker.effects import RunnerLost, StepFailed
from dida.client.verbs import decode_call, encode_result
from dida.errors import BAD_REQUEST, DidaError
from dida.functions.definition import Stop
from dida.functions.warnings import add_warning
from dida.protocols.writing import Writer
from dida.runner import messages as m
from dida.runner.printing import MAX_LOGGED
from dida.runner.process.crashes import MAX_DUMP, ending, failed_import, place_in
from dida.runner.process.interpreter import python_command
from dida.wire import grammar
from dida.wire.deployments import Manifest
from dida.worker.hosts.connection import StepAttempt

STUCK_AFTER = 2.0
"""Seconds past its timeout after which a step's thread counts as stuck."""
SILENT_AFTER = 5.0
"""Seconds without a message after which a runner counts as blocked."""
MAX_REST = 64
"""The most reads of what an ended runner has left in a pipe."""

_log = Logger()


class NotBegun(Exception):
    """The runner takes no more steps."""


class RunnerProcess(ProcessProtocol):
    """One runner. `on_change` is called when it has loaded its code or ended; `log` gets the lines that it prints."""

    def __init__(
        self,
        reactor: Any,
        launch: m.Launch,
        on_change: Callable[[RunnerProcess], None],
        log: Callable[[list[bytes]], None],
    ) -> None:
        self.manifest: Manifest | None = None
        """None until it has loaded the code."""
        self.ended = ""
        """Why it has ended."""
        self.retired = False
        """True if it gets no further work, and is closed when its steps have ended."""
        self.steps: dict[int, RemoteStep] = {}
        self.open_turns = 0
        """The turns of flows that it has not answered, even if nobody waits for them any more."""
        self.used = self.heard = self.began = reactor.seconds()
        self.pid = 0
        self._reactor = reactor
        self._launch = launch
        self._on_change = on_change
        self._log = log
        self._ids = count(1)
        self._questions: dict[int, Deferred[Any]] = {}
        self._lines = grammar.LineBuffer(m.MAX_LINE)
        self._decode = grammar.decoder_of(m.ToWorker).decode
        self._printed = b""
        self._last_line = ""
        self._dump = b""
        self._refusal = ""
        self._stuck = False
        self._closed: float | None = None

    def start(self, variables: Mapping[str, str]) -> None:
        """Start the process, with these variables besides the worker's. Raises OSError."""
        source = self._launch.source
        command = python_command(source.python, "dida.runner.shared", source.deployment or "app")
        ends = {0: "w", 1: "r", 2: "r", m.FROM_WORKER: "w", m.TO_WORKER: "r", m.CRASH_DUMP: "r"}
        process = self._reactor.spawnProcess(self, command[0], command, env={**variables, **os.environ}, childFDs=ends)
        process.closeChildFD(0)
        self.pid, self._pipes = process.pid, process.pipes
        self._writer = Writer(process.pipes[m.FROM_WORKER])
        self._writer.write(json.dumps(msgspec.to_builtins(self._launch)).encode() + b"\n")  # paths need not be UTF-8

    @property
    def usable(self) -> bool:
        """True if it takes work now."""
        return self.manifest is not None and not (self.ended or self.retired)

    @property
    def was_closed(self) -> bool:
        """True if the worker has asked it to end."""
        return self._closed is not None

    @property
    def busy(self) -> bool:
        """True while something waits for it."""
        return bool(self._questions) or any(not step.given_up for step in self.steps.values())

    def is_silent(self, seconds: float = SILENT_AFTER) -> bool:
        """Return True if its reactor has stood still for so long: a step holds the GIL, or blocks the reactor."""
        if self._reactor.seconds() < self.heard + seconds or self.manifest is None:
            return False
        self._take_rest(m.TO_WORKER)  # it may be this worker that was paused
        return bool(self._reactor.seconds() >= self.heard + seconds)

    def is_stuck(self) -> bool:
        """Return True if it has a thread that may never end."""
        now = self._reactor.seconds()
        return self._stuck or any(step.given_up and now >= step.due + STUCK_AFTER for step in self.steps.values())

    def send(self, message: m.Message) -> None:
        """Write a message, unless the runner has ended."""
        if not self.ended and m.FROM_WORKER in self._pipes:
            self._writer.write(grammar.to_json(message) + b"\n")

    def ask(self, question: Callable[[int], m.Message]) -> Deferred[Any]:
        """Send a question, made from its id. The answer may be `Refused`; fails with RunnerLost."""
        if self.ended:
            return fail(RunnerLost(self.ended))
        id = self.new_id()
        answer: Deferred[Any] = Deferred(lambda cancelled: self._questions.pop(id, None))  # type: ignore[arg-type]
        self._questions[id] = answer
        self.send(question(id))
        return answer

    def new_id(self) -> int:
        """Return the id for a question or a step."""
        self.used = self._reactor.seconds()
        return next(self._ids)

    def close(self) -> None:
        """Let it close its resources and end. One that has not loaded its code yet is killed."""
        self.retired = True
        if self._closed is None and not self.ended:
            self._closed = self._reactor.seconds()
            if self.manifest is None:
                self.kill()
            elif pipe := self._pipes.get(m.FROM_WORKER):
                self._reactor.removeWriter(pipe)
                pipe.connectionLost(Failure(ConnectionError()))  # at once: the reactor may be stopping

    def is_overdue(self, seconds: float) -> bool:
        """Return True if it was closed that long ago, or is so late with its import."""
        now = self._reactor.seconds()
        if self._closed is not None:
            return bool(now >= self._closed + seconds)
        return self.manifest is None and bool(now >= self.began + self._launch.import_timeout + seconds)

    def wait_for_end(self, seconds: float) -> None:
        """Block until it has ended, or for so many seconds."""
        ends = self._reactor.seconds() + seconds
        with suppress(OSError):
            while (pipe := self._pipes.get(m.CRASH_DUMP)) and (left := ends - self._reactor.seconds()) > 0:
                waiting = select.poll()
                waiting.register(pipe.fd)
                if waiting.poll(1000 * left) and not os.read(pipe.fd, 65536):
                    break
        self._take_rest(1)

    def kill(self) -> None:
        """Kill it, with the programs that it has started."""
        for send in (os.killpg, os.kill) if self.pid and not self.ended else ():
            with suppress(ProcessLookupError, PermissionError):
                send(self.pid, signal.SIGKILL)

    # --- ProcessProtocol ------------------------------------------------------------------------

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        if childFD == m.TO_WORKER:
            self.heard = self._reactor.seconds()
            for line in self._lines.take(data):
                self._take(line)
            if self._lines.overlong:
                self._break("sent its worker a line that is too long")
        elif childFD == m.CRASH_DUMP:
            self._dump = (self._dump + data)[:MAX_DUMP]
        else:
            *lines, self._printed = (self._printed + data).split(b"\n")
            self._printed = self._printed[: 4 * MAX_LOGGED]
            if lines := list(filter(None, lines)):
                self._last_line = lines[-1][:MAX_LOGGED].decode(errors="replace")
                self._log(lines)

    def _take(self, line: bytes) -> None:
        try:
            message = self._decode(line)
        except msgspec.DecodeError:
            self._break("wrote to the descriptor of the connection to its worker")
            return
        if (step := self.steps.get(message.id)) is not None:
            step.on_message(message)
        elif (answer := self._questions.pop(message.id, None)) is not None:
            answer.callback(message)
        elif isinstance(message, m.Beat):
            self._stuck = message.stuck
            for id, progress in message.progress.items():
                if id in self.steps:
                    self.steps[id].attempt.link.progress = progress
        elif isinstance(message, m.Loaded):
            self.manifest, self.used = message.manifest, self.heard
            self._on_change(self)
        elif isinstance(message, m.Refused) and not message.id:
            self._refusal = message.why
        elif isinstance(message, m.Print):  # by a thread that its step has left behind
            self.childDataReceived(1, message.data)

    def _break(self, why: str) -> None:
        self._refusal = self._refusal or why
        self.kill()

    def _take_rest(self, number: int) -> None:
        with suppress(OSError):
            for _ in range(MAX_REST):
                if not ((pipe := self._pipes.get(number)) and (data := os.read(pipe.fd, 65536))):
                    return
                self.childDataReceived(number, data)

    def childConnectionLost(self, childFD: int) -> None:
        if childFD == m.TO_WORKER and self.manifest is not None:
            self.close()  # an operator may have closed it; the process is mostly ending anyway

    def processExited(self, reason: Failure) -> None:
        self.retired = True
        for number in (m.TO_WORKER, m.CRASH_DUMP, 1, 2):
            self._take_rest(number)
        exit: Any = reason.value
        status = -exit.signal if exit.signal else exit.exitCode
        if status or self.steps or self._launch.source.app:
            self.kill()  # what it has started would stay for ever, or go on beside the steps that run again
        self.ended = self._why(status)
        for number in list(self._pipes):  # programs that it has started may hold the other ends
            self._pipes[number].loseConnection()
        if self.manifest is not None and (self.busy or self._closed is None or self._dump):
            _log.warn("runner {pid} has ended: {why}", pid=self.pid, why=self.ended)
        self._on_change(self)
        waiting = [*self._questions.values(), *(step.done for step in self.steps.values())]
        self._questions, self.steps = {}, {}
        for each in waiting:
            each.errback(RunnerLost(self.ended))

    def _why(self, status: int) -> str:
        directory = self._launch.source.directory
        if self._refusal:
            return self._refusal
        if self.manifest is not None:
            place = place_in(self._dump, directory)
            return f"ended its process ({ending(status)}){place and f' at {place}'}"
        text = failed_import(self._dump, self._launch.source, status, self._launch.import_timeout)
        return text if self._dump or not self._last_line else f"{text}: {self._last_line}"


class RemoteStep:
    """One attempt in a runner. `done` fires when it has really ended there, which may be long after its timeout."""

    def __init__(self, runner: RunnerProcess, attempt: StepAttempt, reactor: Any) -> None:
        self.attempt = attempt
        self.done: Deferred[str | Stop] = Deferred()
        self.given_up = False
        self.due = 0.0
        """The time of its timeout."""
        self._runner = runner
        self._reactor = reactor
        self._id = 0
        self._calls: dict[int, Deferred[Any]] = {}
        self._settled: Callable[[], None] | None = None

    def begin(self) -> Deferred[Any]:
        """Send it to the runner. The result is `NotBegun` if that has ended meanwhile."""
        if not self._runner.usable:
            return succeed(NotBegun)
        it, request, link = self.attempt, self.attempt.request, self.attempt.link
        self._id, self.due = self._runner.new_id(), self._reactor.seconds() + it.limit
        self._runner.steps[self._id] = self
        if it.policy.asynchronous:
            it.storage.after_effects = self._after_effects
        if it.policy.max_backoff is None:
            meta = request.step_meta()
        else:  # a function uses no more of it
            meta = StepMeta(request.place[0], "", traceparent=request.meta.traceparent, position=request.place[1])
        name = request.assignment.operator
        self._runner.send(
            m.Start(self._id, name, meta, request.input, request.previous_output, it.storage.deadline, link.arguments)
        )
        return self.done

    def give_up(self) -> None:
        """Tell the runner that the outcome no longer counts, unless it has sent it."""
        if self._id in self._runner.steps:
            self.given_up = True
            self._runner.send(m.End(self._id))

    def on_message(self, message: m.Message) -> None:
        """Take a message from the runner."""
        if isinstance(message, m.Done):
            del self._runner.steps[self._id]
            self._runner.used = self._runner.heard
            self._finish(message)
        elif isinstance(message, m.Call):
            asked = self._calls[message.number] = maybeDeferred(self._call, message)
            asked.addBoth(self._answer, message.number)
        elif isinstance(message, m.Print):
            self.attempt.printed.keep(message.data)
            self.attempt.printed.skip(message.skipped)
        elif isinstance(message, m.PrintLine):
            self.attempt.printed.on_line(message.level, message.text)
        elif isinstance(message, m.Emitted):
            for item in message.items:
                self.attempt.link.emit(*item)
        elif isinstance(message, m.Abandon) and message.number in self._calls:
            self._calls[message.number].cancel()
        elif isinstance(message, m.Settled) and (then := self._settled) is not None:
            self._settled = None
            then()

    def _finish(self, done: m.Done) -> None:
        for text in done.warnings:
            add_warning(self.attempt.link.warnings, text)
        if isinstance(it := done.outcome, str):
            self.done.callback(Stop(it) if done.stop else it)
            return
        failed = StepFailed(it.why)
        failed.lack, failed.final, failed.error, failed.trace = it.lack, it.final, it.error, it.trace
        self.done.errback(failed)

    def _call(self, call: m.Call) -> Deferred[Any]:
        return self.attempt.storage.call(decode_call(call.call, call.arguments))

    def _answer(self, result: Any, number: int) -> None:
        del self._calls[number]
        if not isinstance(result, Failure):
            self._runner.send(m.Result(self._id, number, {"answer": encode_result(result)}))
        elif isinstance(problem := result.value, DidaError):
            self._runner.send(m.Result(self._id, number, {"error": problem.code, "words": problem.words}))
        elif not isinstance(problem, CancelledError):
            _log.failure("a storage call of a runner ended in a bug", result)
            self._runner.send(m.Result(self._id, number, {"error": BAD_REQUEST, "words": ["see the worker's log"]}))

    def _after_effects(self, then: Callable[[], None]) -> None:
        """Ask the runner when the result that is delivered next has had its effect."""
        self._settled = then
        self._reactor.callLater(0, self._runner.send, m.Settle(self._id))
