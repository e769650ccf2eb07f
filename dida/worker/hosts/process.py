"""A worker's side of one runner, which is either shared (`dida.worker.runner.shared`) or part of a pool."""

from __future__ import annotations

import fcntl
import os
import select
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from twisted.internet.defer import Deferred, fail
from twisted.logger import Logger
from twisted.python.failure import Failure

from dida.base.platforms import EMPTY_THREAD_CONTEXTS
from dida.base.signal_masks import blocked_signals
from dida.functions.resources import CLOSE_TIMEOUT
from dida.process.progress_deadline import MAX_EXTENSION_FACTOR, Activity, ProgressDeadline, activity
from dida.protocols.wire import grammar
from dida.protocols.wire.deployments import Manifest
from dida.worker.core.effects import RunnerLost, StepFailed
from dida.worker.hosts.child import ChildProcess
from dida.worker.hosts.connection import AttachedTurn, Connection
from dida.worker.runner import messages as m
from dida.worker.runner.holdups import runs_text
from dida.worker.runner.policy import finite
from dida.worker.runner.printing import MAX_LOG_LINE_LENGTH
from dida.worker.runner.process.crashes import (
    STALL_SIGNAL,
    ending,
    failed_import,
    has_timed_out,
    import_deadline,
    place_in,
)
from dida.worker.runner.process.interpreter import python_command
from dida.worker.runner.process.table import resident_memory

STUCK_AFTER = 2.0
"""The seconds past its timeout after which a step counts as stuck."""
EXCLUSIVE_STUCK_AFTER = 30.0
"""The seconds after its cancellation at which a step that counts against a limit is stuck, whatever its timeout."""
SILENT_AFTER = 5.0
"""The seconds without a message after which a runner counts as unresponsive."""
NOT_STARVED_CPU_SECONDS = 1.0
"""A silent runner that has used this many CPU seconds counts as blocked, not as starved of CPU."""
KILL_MARGIN_SECONDS = 1.0
"""The extra seconds that a runner gets past its exit deadline before it is killed."""

_log = Logger()


class RunnerProcess(ChildProcess):
    """The worker's handle on one runner process: it sends the runner work, and tracks its health and exit.

    `on_change` is called when the runner has loaded its code or has exited. `log` gets the lines that it prints.
    """

    module = "dida.worker.runner.shared"
    loss: type[StepFailed] = RunnerLost
    """The exception with which steps fail if the runner exits. In a shared runner, another step may be to blame."""

    def __init__(
        self,
        reactor: Any,
        launch: m.Launch,
        on_change: Callable[[RunnerProcess], None],
        log: Callable[[list[bytes]], None],
    ) -> None:
        super().__init__(launch, m.MAX_LINE)
        self.manifest: Manifest | None = None
        """The description of the runner's code, or None until it is loaded."""
        self.ended = ""
        """Why the runner has ended, once it has."""
        self.retired = False
        """True if the runner gets no further work, and is closed when its steps have finished."""
        self.steps: dict[int, Connection] = {}
        self.steps_begun = 0
        self.has_flows = False
        """True once the runner has executed a workflow turn."""
        self.open_turns = 0
        """The number of workflow turns that the runner has not answered, not counting those attached to a step.

        A turn that the worker has stopped waiting for stays counted, even if its answer comes later.
        """
        self.spares_programs = False
        """True if the runner's subprocesses may keep running after it exits gracefully."""
        self.has_lost_parent = False
        self.is_loop_blocked = False
        self.has_green_threads = False
        self._holdups: list[str] = []
        self.time_to_end = CLOSE_TIMEOUT
        """The seconds that the runner gets to exit after it is closed.

        A stuck or busy runner gets at most `CLOSE_TIMEOUT`.
        """
        self.on_closing: Callable[[], None] = lambda: None
        """Called when the runner is closed, which starts its exit deadline."""
        self.was_too_slow = False
        """True if the runner was stopped because its import took too long."""
        self.used = self.heard = reactor.seconds()
        self._reactor = reactor
        self._on_change = on_change
        self._log = log
        self._ids = count(1)
        self._questions: dict[int, Deferred[Any]] = {}
        self._due: dict[int, float] = {}
        """The time at which each step's timeout expires, before any extension for its waits for DIDA.

        Steps without a timeout get an entry too, since they can hang after a cancellation.
        """
        self._gathered: list[bytes] = []
        self._printed = b""
        self._last_line = ""
        self._refusal = ""
        self._stuck = False
        self._closed: float | None = None
        self._was_killed = False
        self._stalled_at: float | None = None
        self._silence: tuple[Activity, Activity] | None = None
        """The first and the latest sample of the runner's CPU activity during its current silence."""
        self.begin_import()

    def start(self, variables: Mapping[str, str]) -> None:
        """Start the process with the worker's environment, plus the `variables` that it lacks. Raises OSError."""
        self._start_interpreter(variables, {})

    def _start_interpreter(self, variables: Mapping[str, str], descriptors: Mapping[int, int]) -> None:
        source = self.launch.source
        command = python_command(source.python, self.module, source.deployment or "app")
        ends = {0: "w", 1: "r", 2: "r", m.FROM_WORKER: "w", m.TO_WORKER: "r", m.CRASH_DUMP: "r", **descriptors}
        environment = {**variables, **os.environ, **EMPTY_THREAD_CONTEXTS}
        with blocked_signals(signal.SIGHUP):  # until the runner calls `ignore_requests_to_stop`
            self._reactor.spawnProcess(self, command[0], command, env=environment, childFDs=ends)

    @property
    def usable(self) -> bool:
        """True if the runner has loaded its code and accepts work."""
        return self.manifest is not None and not (self.has_exited or self.retired)

    @property
    def was_closed(self) -> bool:
        """True if the worker has asked the runner to exit."""
        return self._closed is not None

    @property
    def busy(self) -> bool:
        """True while the worker awaits an answer or a step's outcome from the runner."""
        return bool(self._questions) or any(not self._is_given_up(id) for id in self.steps)

    def _is_given_up(self, id: int) -> bool:
        return self.steps[id].interruption is not None

    def is_silent(self, seconds: float = SILENT_AFTER) -> bool:
        """Return True if the runner has loaded its code, but has sent nothing for `seconds`.

        This happens when a step holds the GIL or blocks the runner's reactor.
        """
        if self._reactor.seconds() < self.heard + seconds or self.manifest is None:
            return False
        self.take_rest(m.TO_WORKER)  # it may be this worker that was paused
        return bool(self._reactor.seconds() >= self.heard + seconds)

    def is_blocked(self, seconds: float = SILENT_AFTER) -> bool:
        """Return True if the runner has sent nothing for `seconds`.

        A runner that is starved of CPU gets `MAX_EXTENSION_FACTOR` times as long. Call this at every health check,
        because each call samples the runner's CPU use.
        """
        if not self.is_silent(seconds / 2):
            self._silence = None
            return False
        seen = activity(self.pid, children=False)
        first, last = self._silence or (seen, None)
        self._silence = first, seen
        is_trying = last is None or seen.runnable or seen.cpu_seconds > last.cpu_seconds
        is_starved = is_trying and seen.cpu_seconds < first.cpu_seconds + NOT_STARVED_CPU_SECONDS
        return self.is_silent(MAX_EXTENSION_FACTOR * seconds if is_starved else seconds)

    def is_stuck(self) -> bool:
        """Return True if the runner should be replaced because it is stuck.

        Either an abandoned step has been running for too long, or the runner has reported that it is stuck
        (`Beat.stuck`).
        """
        now = self._reactor.seconds()
        return self._stuck or any(self._is_given_up(id) and now >= self._stuck_at(id) for id in self.steps)

    def _stuck_at(self, id: int) -> float:
        """Return the time from which an abandoned step counts as stuck."""
        step = self.steps[id]
        past_timeout = self._due[id] + step.waited + STUCK_AFTER
        if step.is_exclusive:
            return min(past_timeout, step.interrupted_at + EXCLUSIVE_STUCK_AFTER)
        return past_timeout

    def runs(self) -> list[str]:
        """Return a label of the form "RUN (OPERATOR)" for each of the runner's steps.

        The list starts with the oldest step of each operator, because long lists get truncated.
        """
        first: dict[str, str] = {}
        names = []
        for step in self.steps.values():
            operator = step.request.assignment.operator
            names.append(f"{step.request.place[0]} ({operator})")
            first.setdefault(operator, names[-1])
        return list(dict.fromkeys([*first.values(), *names]))

    def holdups(self) -> list[str]:
        """Return warnings about steps that block others in this runner."""
        if len(self.steps) + len(self._questions) > 1 and self.is_silent():
            text = f"runner {self.pid} does not answer, which stops {runs_text(self.runs())}"
            return [f'{text}: if one of them holds the GIL, give it isolation="pool"']
        return self._holdups

    def memory(self) -> int:
        """Return the runner's resident memory in bytes, or 0 if it is unknown."""
        return resident_memory(self.pid)

    def begin(self, connection: Connection, attached: AttachedTurn | None = None) -> Deferred[Any]:
        """Send an attempt to the runner, and return its `Done` or `Declined`."""
        id = self._new_id()
        self.steps[id] = connection
        self.steps_begun += not connection.abort
        self._due[id] = self.used + finite(connection.limit)
        start = connection.open(id, self.send, "lines")
        if attached is None:
            self.send(start, is_urgent=connection.request.is_urgent)
        else:
            attached.cancel()  # another runner may have declined the attempt
            attached.answer = self.ask(
                partial(m.StartCall, start=start, turn=attached.turn, age=self.used - attached.arrived)
            )
            attached.answer.addErrback(lambda lost_or_cancelled: None)
        return connection.done

    def ask(self, question: Callable[[int], m.Message]) -> Deferred[Any]:
        """Send the request `question(id)`, and return a Deferred of the answer, which may be `Refused`.

        The Deferred fails with RunnerLost if the runner exits.
        """
        if self.ended:
            return fail(RunnerLost(self.ended))
        id = self._new_id()
        answer: Deferred[Any] = Deferred(lambda cancelled: self._questions.pop(id, None))  # type: ignore[arg-type]
        self._questions[id] = answer
        self.send(question(id))
        return answer

    def send(self, message: m.Message, is_urgent: bool = True) -> None:
        """Send a message. It leaves at the end of the reactor's iteration, unless it is urgent and the runner idle."""
        line = grammar.to_json(message) + b"\n"
        if self._gathered:
            self._gathered.append(line)
        elif len(self.steps) + self.open_turns > 1 or not is_urgent:
            self._gathered.append(line)
            self._reactor.callLater(0, self._flush)
        else:
            self._write(line)

    def _flush(self) -> None:
        lines = b"".join(self._gathered)
        self._gathered.clear()
        if lines and self._closed is None:
            self._write(lines)

    def _new_id(self) -> int:
        self.used = self._reactor.seconds()
        return next(self._ids)

    def close(self) -> None:
        """Ask the runner to close its resources and exit. Kill it if it has not loaded its code yet."""
        self.retired = True
        if self._closed is None and not self.has_exited:
            self._flush()
            self._begin_time_to_end()
            if self.manifest is None:
                self.kill()
            elif pipe := self._pipes.get(m.FROM_WORKER):
                self._reactor.removeWriter(pipe)
                pipe.connectionLost(Failure(ConnectionError()))  # at once, because the reactor may be stopping
                self._hold_descriptor(pipe.fd)

    def _hold_descriptor(self, number: int) -> None:
        """Keep the number of a closed file descriptor from being reused until the next reactor iteration.

        The reactor may already have fetched an event for the old descriptor. It would deliver that event to a new pipe
        with the same number.
        """
        with suppress(OSError):
            self._reactor.callLater(0, os.close, fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, number))

    def _begin_time_to_end(self) -> None:
        if self.steps or self.open_turns or self._stuck or self.manifest is None:
            self.time_to_end = CLOSE_TIMEOUT
        self._closed = self._reactor.seconds()
        self.on_closing()

    def begin_import(self) -> None:
        """Start the deadline for the runner's import."""
        app, seconds = self.launch.source.app, self.launch.import_timeout
        self._import = import_deadline(lambda: activity(self.pid), app, seconds, self._reactor.seconds())

    def await_fork(self) -> None:
        """Start the deadline by which the parent process must fork this runner. It uses the import timeout."""
        look = partial(activity, self.launch.parent, children=False)
        self._import = ProgressDeadline(look, self.launch.import_timeout, self._reactor.seconds())

    def has_stalled(self) -> bool:
        """Return True if the runner has missed its import deadline, including any extensions for making progress."""
        if self.manifest is not None or self.was_closed or not self._import.passed(self._reactor.seconds()):
            return False
        self.take_rest(m.TO_WORKER)  # it may be this worker that was paused
        return self.manifest is None

    def end_if_stalled(self) -> None:
        """If the import has stalled, signal the runner to dump its stack and exit.

        If it does not exit, `is_overdue` soon reports it.
        """
        if self.pid and self._stalled_at is None and self.has_stalled():
            self.retired = self.was_too_slow = True
            self._stalled_at = self._reactor.seconds()
            if m.CRASH_DUMP in self._pipes:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(self.pid, STALL_SIGNAL)

    def is_overdue(self, seconds: float) -> bool:
        """Return True if the runner should have exited at least `seconds` ago."""
        now = self._reactor.seconds()
        if self._closed is not None:
            return bool(now >= self._closed + self.time_to_end + seconds)
        return self._stalled_at is not None and bool(now >= self._stalled_at + seconds)

    def end_by(self, ends: float) -> None:
        """Block until the runner exits, and kill it if it misses its deadline.

        The deadline is the time `ends` or the runner's own exit deadline, whichever is earlier. The runner gets
        `KILL_MARGIN_SECONDS` beyond that.
        """
        closed = self._reactor.seconds() if self._closed is None else self._closed
        self.time_to_end = min(self.time_to_end, ends - closed)
        if self.wait_for_end(closed + self.time_to_end + KILL_MARGIN_SECONDS):
            self.kill()  # its programs
        else:
            self.kill_late()

    def wait_for_end(self, ends: float) -> bool:
        """Block until the runner exits or the time `ends` arrives. Return True if it has exited."""
        has_ended = True
        with suppress(OSError):
            while pipe := self._pipes.get(m.CRASH_DUMP):
                waiting = select.poll()
                waiting.register(pipe.fd)
                has_ended = bool(waiting.poll(1000 * max(0.0, ends - self._reactor.seconds())))
                if not (has_ended and os.read(pipe.fd, 65536)):
                    break
        self.take_rest(1)
        return has_ended

    def kill_late(self) -> None:
        """Kill an overdue runner. Log a warning if it was shutting down, since it may lose unflushed data."""
        if self.was_closed and not (self._was_killed or self.has_exited):
            text = "runner {pid} has not ended after {seconds:.0f} s, so it is killed"
            if not self.steps:
                text += ": shorten its exit handlers, or raise drain under [worker] in dida.toml"
            _log.warn(text, pid=self.pid, seconds=self.time_to_end)
        self.kill()

    def kill(self) -> None:
        """Kill the runner and its process group, unless it has already exited."""
        self.retired = self._was_killed = True
        if not self.has_exited:
            self.kill_group()

    def close_pipes(self) -> None:
        """Close the pipes to the runner.

        Standard output stays open if the runner's subprocesses may outlive it (`spares_programs`). Otherwise they would
        die of SIGPIPE.
        """
        for number, pipe in list(self._pipes.items()):
            if number != 1 or not self.spares_programs:
                pipe.loseConnection()

    # --- what the process does --------------------------------------------------------------------

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        if childFD == m.TO_WORKER:
            self.heard = self._reactor.seconds()
            self._silence = None
        super().childDataReceived(childFD, data)

    def on_message(self, message: m.ToWorker) -> None:
        if (step := self.steps.get(message.id)) is not None:
            if isinstance(message, m.Done | m.Declined):
                del self.steps[message.id], self._due[message.id]
                self.used = self.heard
            step.receive(message)
        elif (answer := self._questions.pop(message.id, None)) is not None:
            answer.callback(message)
        elif isinstance(message, m.Beat):
            self._stuck = message.stuck
            self._holdups = message.holdups
            self.is_loop_blocked = message.is_loop_blocked
        elif isinstance(message, m.Forked):
            self._pid = message.pid
            self.begin_import()
            if self.retired:
                self.kill()
        elif isinstance(message, m.Loaded):
            self.manifest = message.manifest
            self.has_green_threads = message.has_green_threads
            self.used = self.heard
            self._on_change(self)
        elif isinstance(message, m.Refused) and not message.id:
            self._refusal = message.why
        elif isinstance(message, m.Print):  # by a thread or a task that its step has left behind
            self.on_output(message.data)

    def on_output(self, data: bytes) -> None:
        *lines, rest = (self._printed + data).split(b"\n")
        self._printed = rest[: 4 * MAX_LOG_LINE_LENGTH]
        if lines := list(filter(None, lines)):
            self._last_line = lines[-1][:MAX_LOG_LINE_LENGTH].decode(errors="replace")
            self._log(lines)

    def on_violation(self, why: str) -> None:
        self._refusal = self._refusal or why
        self.kill()

    def childConnectionLost(self, childFD: int) -> None:
        if childFD == m.TO_WORKER and self.manifest is not None:
            self.close()  # an operator may have closed it, but mostly the process is ending anyway

    def on_exit(self, status: int) -> None:
        self.retired = True
        if status or self.steps or (self.launch.source.app and not self.spares_programs):
            self.kill_group()  # what it has started would stay for ever, or go on beside the steps that run again
        self.was_too_slow |= has_timed_out(self.dump)
        self.ended = self._why(status)
        is_orderly = self.was_closed and not (status or self.steps)  # a parent may end before its children are reaped
        is_unexpected = not is_orderly and (self.busy or not (self.was_closed or self.steps))
        if self.manifest is not None and (is_unexpected or self.dump):
            _log.warn("runner {pid} has ended: {why}", pid=self.pid, why=self.ended)
        self._on_change(self)
        questions, steps = self._questions, self.steps
        self._questions, self.steps = {}, {}
        for answer in questions.values():
            answer.errback(RunnerLost(self.ended))
        for step in steps.values():
            if self.has_lost_parent:
                step.allow_repetition()
            step.lose(self.loss(self.ended))

    def _why(self, status: int) -> str:
        if self._refusal:
            return self._refusal
        if self.manifest is not None:
            place = place_in(self.dump, self.launch.source.directory)
            return f"ended its process ({ending(status)}){place and f' at {place}'}"
        own_status = None if self.was_too_slow else status
        text = failed_import(self.dump, self.launch.source, own_status, self.launch.import_timeout)
        return text if self.dump or not self._last_line else f"{text}: {self._last_line}"
