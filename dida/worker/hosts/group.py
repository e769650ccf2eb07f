"""Starts, monitors and stops a group of runners: child processes that execute one version of users' code."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from attrs import frozen
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from dida.base.failure_kinds import FailureKind
from dida.errors import UserError
from dida.functions.resources import CLOSE_TIMEOUT
from dida.process.deadlines import Deadlines
from dida.process.shortage import lack_of
from dida.protocols.wire.app import import_timeout, import_timeout_on_worker
from dida.protocols.wire.deployments import Manifest
from dida.worker.core.effects import NotLoaded, RunnerLost, StepFailed
from dida.worker.hosts.process import KILL_MARGIN_SECONDS, RunnerProcess
from dida.worker.hosts.slots import Slots
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource, file_variables
from dida.worker.runner.failures import CodeLacking, lacking
from dida.worker.runner.threads import Threads, within
from dida.worker.server.step_log import LogOfSteps

MIN_IMPORT_TIMEOUT = 20.0
IMPORT_MARGIN_SECONDS = 5
"""The default import timeout is at least this many seconds longer than `RunnerSettings.timeout`."""
RETRY_IMPORT_AFTER = 5.0
"""Seconds for which a failed import is not tried again."""
MAX_IMPORT_PAUSE = 60.0
"""The longest pause, in seconds, before a failed import is retried. The pause doubles with each consecutive failure."""
MAX_SLOW_IMPORTS = 3
"""The number of consecutive import timeouts at which steps fail, instead of waiting for another try.

If `import-timeout` is set, steps never wait for another try.
"""
ANNOUNCEMENT_TIMEOUT = 1.0
"""The seconds that the worker waits for a runner to acknowledge the shutdown notice.

The worker waits for this even if it has no steps left.
"""
HEALTH_CHECK_INTERVAL_SECONDS = 0.5
"""The seconds between two health checks of the runners."""

_log = Logger()


class ImportPostponed(StepFailed):
    """An import was too slow, and is tried again in `pause` seconds. Work should wait for that."""

    def __init__(self, why: str, pause: float) -> None:
        super().__init__(f"could not be loaded yet: {why}", kind=FailureKind.IMPORT)
        self.pause = max(0.0, pause)  # the reactor refuses a negative delay


@frozen
class RunnerLimits:
    """The step count and memory size at which a runner is replaced.

    0 means that no limit is set. A process pool then uses its task framework's limit, if there is one.
    """

    steps: int = 0
    memory: int = 0
    """The bytes of resident memory."""


@frozen
class RunnerSettings:
    """The configuration and resources that all runners of a worker share."""

    reactor: Any
    threads: Threads
    """The worker-wide limit on steps that run in threads, whether in a runner or in the worker itself."""
    loading: Threads
    log: LogOfSteps
    timeout: float
    """The seconds for which the worker waits for a runner's answer or for files."""
    operator_timeout: float | None
    """The value of --operator-timeout in seconds, or None if it is not set. `NO_TIMEOUT` means unlimited."""
    engines: tuple[str, ...]
    labels: tuple[str, ...]
    processes: Slots
    """The worker-wide limit on steps that run in process pools, across all code versions."""
    limits: RunnerLimits
    pool_size: Callable[[int], int]
    """A function that computes this worker's pool size from the framework's setting, `PoolDefaults.processes`."""
    time_to_end: float
    """The seconds that a runner normally gets for its exit handlers. A stuck or busy runner may get less."""
    executor_threads: int = 0
    """The size of asyncio's default executor in a shared runner, or 0 for asyncio's own."""


class RunnerGroup:
    """The base class for a set of runner processes that execute the same code version.

    It starts and monitors them, and backs off after failed imports. Subclasses assign the work. `directory` holds the
    application's `env-file`.
    """

    kind = RunnerProcess

    def __init__(self, settings: RunnerSettings, source: CodeSource, directory: str) -> None:
        self.source = source
        self.manifest: Manifest | None = None
        self.problem = ""
        """Why the last import has failed."""
        self.variables: dict[str, str] = {}
        """The variables of the `env-file`."""
        self.explain: Callable[[str], str] = str
        """A hook that adds context, which the runner lacks, to the error message of a failed import."""
        self._settings = settings
        self._reactor = settings.reactor
        self._directory = directory
        self._deadlines = Deadlines(self._reactor)
        self._all: list[RunnerProcess] = []
        self._waiting: list[Deferred[None]] = []
        self.slow_imports = 0
        """How many imports in a row have been too slow."""
        self._failed_imports = 0
        self._retry_at = float("-inf")
        self._lack = ""
        """The system resource whose shortage kept the last runner from starting, if any."""
        self._told: set[RunnerProcess] | None = None
        """The runners that have been told of the worker's shutdown, or None before the shutdown."""
        self._ticks = LoopingCall(self._tick)
        self._ticks.clock = self._reactor

    @property
    def pids(self) -> list[int]:
        """The ids of its processes."""
        return sorted(each.pid for each in self._all if each.pid)

    @property
    def has_usable_runner(self) -> bool:
        """True if one of its processes has imported the code, and takes work."""
        return any(each.usable for each in self._all)

    @property
    def import_timeout(self) -> float:
        """The seconds that one of its processes may take to import the code."""
        own = max(self._settings.timeout + IMPORT_MARGIN_SECONDS, MIN_IMPORT_TIMEOUT)
        return import_timeout_on_worker(self.source.app, own)

    @property
    def expects_import(self) -> bool:
        """True if the last import timed out, but steps should still wait for the next try."""
        return 0 < self.slow_imports < MAX_SLOW_IMPORTS and not import_timeout(self.source.app, 0)

    def holdups(self) -> list[str]:
        """Return warnings about stuck runners, and about steps that block others. The base class has none."""
        return []

    def close(self) -> None:
        """Close all runners. Later work would start new ones."""
        for runner in self._all:
            runner.close()

    def announce_stop(self) -> list[Deferred[Any]]:
        """Tell current and future runners that the worker is shutting down.

        Runners are told only if their task framework has its own process pool, since others have nothing to do. Return
        one Deferred for each runner told now. It fires when the runner replies or exits, or after a timeout.
        """
        told = self._told = self._told or set()
        answers = []
        for runner in self._all:
            if runner.manifest and runner.manifest.pool and not runner.was_closed and runner not in told:
                told.add(runner)
                answers.append(Deferred.fromCoroutine(self._tell(runner)))
        return answers

    async def _tell(self, runner: RunnerProcess) -> None:
        asked = runner.ask(m.Stopping)
        with suppress(RunnerLost):
            await within(self._deadlines, asked, ANNOUNCEMENT_TIMEOUT)
        asked.cancel()

    def wait_for_end(self, ends: float) -> None:
        """Block until all runners have exited, or until the time `ends`. Close them first."""
        for runner in self._all:
            runner.wait_for_end(ends)

    def kill_steps(self, run: str) -> None:
        """Kill the pool processes that are executing a step of this run. The base class does nothing."""

    def stop(self, ends: float) -> None:
        """At worker shutdown, wait for the closed runners to exit, and kill those that take too long.

        A runner's deadline is the time `ends` or its own exit deadline, whichever is earlier.
        """
        if self._ticks.running:
            self._ticks.stop()
        for runner in sorted(self._all, key=lambda each: each.time_to_end):  # a parent waits for its stuck children
            runner.end_by(ends)

    def _has_just_failed(self) -> bool:
        return bool(self.problem) and self._reactor.seconds() < self._retry_at

    def _check_import(self) -> None:
        """Raise StepFailed if a runner has just failed to start."""
        if not self._has_just_failed():
            return
        if self._lack:
            raise lacking(self._lack)
        if self.expects_import:
            raise ImportPostponed(self.problem, self._retry_at - self._reactor.seconds())
        if self.source.deployment:
            raise CodeLacking(self.source.deployment, self.problem)
        raise NotLoaded(self.problem)

    def _spawn(self, kind: type[RunnerProcess] | None = None, is_spare: bool = False) -> RunnerProcess | None:
        """Start a runner; None if that has failed."""
        self._lack = ""
        launch = m.Launch(
            self.source,
            self._settings.operator_timeout,
            self.import_timeout,
            os.getpid(),
            index=self._free_index(),
            close_timeout=self._settings.time_to_end + CLOSE_TIMEOUT,  # the worker's kill comes first, and is logged
            is_spare=is_spare,
            executor_threads=self._settings.executor_threads,
            max_memory=self._settings.limits.memory,
        )
        name = f"deployment {self.source.deployment}" if self.source.deployment else "app"
        runner = (kind or self.kind)(
            self._reactor, launch, self._on_change, partial(self._settings.log.of_runner, name)
        )
        runner.on_closing = self._start_ticks
        runner.time_to_end = self._settings.time_to_end
        self._all.append(runner)  # it may end before `start` returns
        try:
            self._start(runner)
        except UserError as problem:
            self._all.remove(runner)
            self._on_failed(str(problem))
            return None
        except (OSError, MemoryError) as problem:
            self._all.remove(runner)
            self._lack = lack_of(problem) or ""
            self._on_failed(f"its runner cannot be started: {problem}")
            return None
        self._start_ticks()
        return runner

    def _free_index(self) -> int:
        """Return a new runner's number within its pool (`Launch.index`). It is 0 unless a subclass overrides this."""
        return 0

    def _start(self, runner: RunnerProcess) -> None:
        """Create a runner's process. Raises UserError and OSError."""
        self.variables = file_variables(self.source.app, self._directory)
        runner.start(self.variables)

    def _start_ticks(self) -> None:
        if not self._ticks.running:
            self._ticks.start(HEALTH_CHECK_INTERVAL_SECONDS, now=False)

    def _needs_ticks(self) -> bool:
        """Return True while the runners need periodic checks."""
        return True

    def _on_failed(self, why: str, was_too_slow: bool = False) -> None:
        if not self._has_just_failed():  # processes that fail together count once
            self.slow_imports = self.slow_imports + 1 if was_too_slow else 0
            self._failed_imports = 0 if self._lack else self._failed_imports + 1
        if (why := self.explain(why)) != self.problem:
            what = f"deployment {self.source.deployment}" if self.source.deployment else "the application"
            _log.warn("{what} cannot be imported: {why}", what=what, why=why)
        pause = min(RETRY_IMPORT_AFTER * 2 ** min(max(0, self._failed_imports - 1), 10), MAX_IMPORT_PAUSE)
        self.problem = why
        self._retry_at = self._reactor.seconds() + pause

    def _next_change(self) -> Deferred[None]:
        """Return a Deferred that fires when a runner has loaded the code or has ended."""
        self._waiting.append(Deferred())
        return self._waiting[-1]

    def _on_change(self, runner: RunnerProcess) -> None:
        if not runner.ended:
            self.manifest = runner.manifest
            self.problem = ""
            self.slow_imports = 0
            self._failed_imports = 0
            if self._told is not None:
                self.announce_stop()
        else:
            self._all.remove(runner)
            if runner.manifest is None and not runner.was_closed:
                self._on_failed(runner.ended, runner.was_too_slow)
            if not self._all and self._ticks.running:
                self._ticks.stop()
        self._announce_change()

    def _announce_change(self) -> None:
        waiting, self._waiting = self._waiting, []
        for changed in waiting:
            if not changed.called:
                changed.callback(None)

    def _tick(self) -> None:
        for runner in list(self._all):
            runner.end_if_stalled()
            if runner.is_overdue(KILL_MARGIN_SECONDS):
                runner.kill_late()
            else:
                self._review(runner)
        if self._ticks.running and not self._needs_ticks():
            self._ticks.stop()

    def _review(self, runner: RunnerProcess) -> None:
        """Decide whether a runner is still wanted. This is called at every tick."""

    @property
    def _limits(self) -> RunnerLimits:
        return self._settings.limits

    def _is_used_up(self, runner: RunnerProcess) -> bool:
        """Return True if a runner has reached its step or memory limit.

        Memory is checked only after the runner has done some work, so a large import alone never counts.
        """
        limits = self._limits
        if 0 < limits.steps <= runner.steps_begun:
            return True
        memory = runner.memory() if limits.memory and (runner.steps_begun or runner.has_flows) else 0
        if not 0 < limits.memory <= memory:
            return False
        text = "runner {pid} has reached --max-runner-memory with {mib} MiB"
        if runner.steps_begun > 1:
            _log.info(text, pid=runner.pid, mib=memory >> 20)
        else:
            _log.warn(f"{text} right away: raise the limit if this keeps happening", pid=runner.pid, mib=memory >> 20)
        return True
