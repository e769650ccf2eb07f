"""A runner: the child process of a worker in which one version of users' code runs.

It has the threads, event loops, resources and flows. The worker keeps the connections, the journals and the timeouts,
so whatever the code does to this process, the worker can still answer and run the steps again elsewhere. The first line
from the worker describes the code; all others are `dida.runner.messages`.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Thread
from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger, globalLogBeginner, textFileLogObserver

from dida.chains.worker.effects import StepFailed
from dida.errors import DidaError
from dida.functions.resources import CLOSE_TIMEOUT, close_resources
from dida.protocols import tracing
from dida.protocols.clock import steady
from dida.protocols.forks import leave_nothing_to_children
from dida.runner import messages as m
from dida.runner.attempt import Pipes, RunnerStep
from dida.runner.code.app import AppCode
from dida.runner.code.loading import LoadingError
from dida.runner.code.source import Code
from dida.runner.loader import InProcess, check_origin
from dida.runner.policy import policy_of
from dida.runner.printing import Streams, unbuffer_streams
from dida.runner.process.children import end_children_with_this_process, kill_pools
from dida.runner.process.crashes import watched_import
from dida.runner.process.sandbox import end_with_parent
from dida.runner.single import flush_streams, print_in_order
from dida.runner.turns import Turns
from dida.wire.deployments import Manifest

MAX_THREADS = 10_000
"""The worker decides how many steps run at a time."""

_log = Logger()


class Runner:
    """Answers the worker. All methods run on the reactor's thread."""

    def __init__(self, reactor: Any, pipes: Pipes, code: Code, launch: m.Launch) -> None:
        self._reactor = reactor
        self._pipes = pipes
        self._code = code
        self._deployment = launch.source.deployment
        self._here = InProcess(reactor, launch.timeout)
        self._threads = ThreadPoolExecutor(MAX_THREADS, "operators")
        self._turns = Turns(reactor, self._here)
        self._steps: dict[int, RunnerStep] = {}
        self._kinds: dict[str, tuple[type[Any], Any]] = {}

    def on_message(self, message: m.ToRunner) -> None:
        """Act on a message from the worker."""
        if isinstance(message, m.Start):
            if message.name in self._kinds:
                self._start(message)
            else:  # another runner of this version has found it
                self._steps[message.id] = step = RunnerStep(self._reactor, self._pipes, message, self._steps)
                Deferred.fromCoroutine(self._find_and_start(step, message)).addErrback(_logged)
        elif isinstance(message, m.TakeTurn):
            self._answer(message.id, self._take_turn(message))
        elif isinstance(message, m.Find):
            self._answer(message.id, self._find(message))
        elif isinstance(message, m.Describe):
            self._answer(message.id, self._describe(message))
        elif (known := self._steps.get(message.id)) is not None:
            known.on_message(message)

    def beat(self) -> None:
        """Tell the worker that this process is responsive."""
        steps = list(self._steps.items())
        progress = {id: step.link.progress for id, step in steps if step.link.progress}
        stuck = self._here.loops.blocked or self._here.loading.stuck or self._turns.stuck
        self._pipes.send(m.Beat(0, progress, bool(stuck)))

    def _start(self, start: m.Start) -> None:
        step = self._steps[start.id] = RunnerStep(self._reactor, self._pipes, start, self._steps)
        step.run(*self._kinds[start.name], self._here, self._threads)

    async def _find_and_start(self, step: RunnerStep, start: m.Start) -> None:
        try:
            await self._find(m.Find(start.id, start.name, "", self._here.timeout))
        except StepFailed as problem:
            step.fail(problem)
        else:
            step.run(*self._kinds[start.name], self._here, self._threads)

    async def _find(self, asked: m.Find) -> m.Found:
        kind = await self._here.find(asked.name, asked.seconds, self._code, self._deployment)
        check_origin(self._code, asked.name, asked.file)
        module = () if isinstance(self._code, AppCode) else self._code.module_of(asked.name)
        self._kinds[asked.name] = kind, (policy := policy_of(kind, self._here.timeout, module))
        return m.Found(asked.id, policy)

    async def _take_turn(self, asked: m.TakeTurn) -> m.Answered:
        return m.Answered(asked.id, await self._turns.take(asked.turn, self._code))

    async def _describe(self, asked: m.Describe) -> m.Answered:
        code = self._code
        assert isinstance(code, AppCode)
        found = await self._here.loading.run(lambda: code.details(code.files), self._here.timeout, self._here.timeout)
        return m.Answered(asked.id, found if isinstance(found, dict) else {})

    def _answer(self, id: int, work: Coroutine[Any, Any, m.Message]) -> None:
        async def answer() -> None:
            try:
                self._pipes.send(await work)
            except StepFailed as problem:
                self._pipes.send(m.Refused(id, str(problem), problem.lack))
            except DidaError as problem:
                self._pipes.send(m.Refused(id, " ".join(problem.words)))

        Deferred.fromCoroutine(answer()).addErrback(_logged)


def _logged(failure: Any) -> None:
    _log.failure("a bug in this runner", failure)


def _ignore_requests_to_stop() -> None:
    """A terminal and systemd signal all processes at once, but the worker lets its steps finish first."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, frame: None)  # unlike SIG_IGN, programs that it starts do not inherit it


def _leave(clean_up: Callable[[], None]) -> None:
    """End the process, whatever its threads are doing."""
    with suppress(RuntimeError):
        thread = Thread(target=clean_up, daemon=True)
        thread.start()
        thread.join(CLOSE_TIMEOUT)
    flush_streams()
    with suppress(Exception):
        kill_pools()
    os._exit(0)


def _clean_up() -> None:
    close_resources()
    tracing.flush()
    atexit._run_exitfuncs()  # error trackers and loggers send what they have buffered


def main() -> None:
    """Load the code and serve the worker until it closes its pipe."""
    os.setsid()  # in a background group of the worker's terminal, one program's prompt would stop the whole runner
    _ignore_requests_to_stop()
    print_in_order()
    pipes = Pipes()
    launch = msgspec.convert(json.loads(pipes.first_line()), m.Launch)
    end_with_parent(launch.worker)
    from twisted.internet import reactor as installed

    reactor: Any = steady(installed)
    leave_nothing_to_children(reactor, lambda: (m.FROM_WORKER, m.TO_WORKER, m.CRASH_DUMP), pipes.after_fork)
    if launch.source.app:  # a plain folder's programs may outlive it, as they do in a worker
        end_children_with_this_process()
    globalLogBeginner.beginLoggingTo([_warnings_to(sys.stderr)], discardBuffer=True, redirectStandardIO=False)
    Streams().start()
    try:
        with watched_import(m.CRASH_DUMP, launch.import_timeout):
            code = launch.source.open()
    except LoadingError as problem:
        flush_streams()
        pipes.send(m.Refused(0, str(problem)))
        os._exit(1)
    unbuffer_streams()
    gc.freeze()
    runner = Runner(reactor, pipes, code, launch)
    pipes.send(m.Loaded(0, code.manifest() if isinstance(code, AppCode) else Manifest()))
    pipes.listen(reactor, runner.on_message, lambda: _leave(_clean_up))
    LoopingCall(runner.beat).start(m.BEAT_INTERVAL, now=False).addErrback(_logged)
    reactor.callWhenRunning(_ignore_requests_to_stop)
    reactor.run()
    os._exit(1)  # an operator has stopped the reactor


def _warnings_to(stream: Any) -> Any:
    """Return an observer of Twisted's log, which operators may use. The worker adds the time."""
    from twisted.logger import FilteringLogObserver, LogLevel, LogLevelFilterPredicate

    return FilteringLogObserver(textFileLogObserver(stream, None), [LogLevelFilterPredicate(LogLevel.info)])
