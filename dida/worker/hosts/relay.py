"""Supervises the relay: the process that forwards tasks from the SQL outboxes of one version of an application.

It executes no steps, so no step can block it, and it forks nothing, so no runner gets its threads or its connections.
With `fork = true` it is a child of the pool's parent. Otherwise it is a fresh interpreter.
"""

from __future__ import annotations

from dida.base.adapters import RELAY_MODULE
from dida.functions.resources import CLOSE_TIMEOUT
from dida.worker.hosts.forked import ForkedRunners
from dida.worker.hosts.group import RunnerGroup, RunnerSettings
from dida.worker.hosts.process import RunnerProcess
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource

SILENT_AFTER = 10.0
"""The seconds without a message after which the relay is killed. A relay that is starved of CPU gets more time."""
MAX_STUCK_BEATS = 60
"""The relay is killed after this many consecutive heartbeats report that it is stuck.

Stuck means that it makes no progress on some database. Heartbeats are a second apart.
"""
STABLE_BEATS = 5
"""After this many healthy heartbeats, the relay counts as stable, and earlier crashes are forgotten."""


class RelayProcess(RunnerProcess):
    """The worker's handle on a relay process. It counts the healthy and the stuck heartbeats."""

    module = RELAY_MODULE
    good_beats = 0
    stuck_beats = 0

    def on_message(self, message: m.ToWorker) -> None:
        if isinstance(message, m.Beat):
            self.good_beats += not message.stuck
            self.stuck_beats = self.stuck_beats + 1 if message.stuck else 0
        super().on_message(message)


class RelayHost(RunnerGroup):
    """Supervises a single relay process, which `warm_up` restarts if it has exited."""

    kind = RelayProcess

    def __init__(self, settings: RunnerSettings, source: CodeSource, directory: str) -> None:
        super().__init__(settings, source, directory)
        self._has_died = False
        self._trouble = ""

    @property
    def failure(self) -> str:
        """The reason why the relay is not working, or "".

        A single crash is not reported, because a new process takes over at once.
        """
        return f"cannot start: {self.problem}" if self.problem else self._trouble

    @property
    def is_relaying(self) -> bool:
        """True while the relay process has loaded the code and has not been closed."""
        return any(each.usable for each in self._all)

    def warm_up(self) -> None:
        """Start the process, unless it runs or has just failed to start."""
        if not (self._all or self._has_just_failed()):
            self._spawn()

    def _on_change(self, runner: RunnerProcess) -> None:
        if runner.ended and runner.manifest is not None:
            if self._has_died:
                self._trouble = f"keeps being restarted: it {runner.ended}"
            self._has_died = True
        super()._on_change(runner)

    def _review(self, runner: RunnerProcess) -> None:
        assert isinstance(runner, RelayProcess)
        if not runner.usable:
            return
        if runner.stuck_beats >= MAX_STUCK_BEATS:
            self._trouble = "has hung or failed for a minute: check the database, its locks and the network"
            runner.on_violation(self._trouble)
        elif runner.is_blocked(SILENT_AFTER):
            runner.on_violation("has stopped answering")
        elif runner.good_beats >= STABLE_BEATS:
            self._has_died = False
            self._trouble = ""


class ForkedRelayHost(RelayHost):
    """A `RelayHost` whose process is forked from the parent process of `runners`, and exits with it.

    It never starts that parent itself, because the code version may be outdated.
    """

    def __init__(self, settings: RunnerSettings, runners: ForkedRunners, directory: str) -> None:
        super().__init__(settings, runners.source, directory)
        self._runners = runners

    @property
    def failure(self) -> str:
        if self._runners.problem and not self._runners.has_parent:
            return f"cannot start: {self._runners.problem}"
        return super().failure

    def warm_up(self) -> None:
        if self._runners.has_parent:
            super().warm_up()

    def _start(self, runner: RunnerProcess) -> None:
        runner.time_to_end = CLOSE_TIMEOUT  # it has no exit handlers, and the parent's shutdown waits for it
        self._runners.fork(runner, "relay")

    def _tick(self) -> None:
        self._runners.check_parent()
        super()._tick()
