"""The runners of an application with `fork = true`, which are all children of one parent process.

The parent describes the operators, so a runner with threads is forked only when a step or a flow needs one. The pool
is kept full, because a fork is cheap.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from dida.errors import UserError
from dida.protocols.wire.deployments import Manifest
from dida.worker.core.budget import Budget
from dida.worker.core.effects import NotLoaded
from dida.worker.hosts.group import ImportPostponed, RunnerSettings
from dida.worker.hosts.parent import ParentProcess
from dida.worker.hosts.pool import Pool
from dida.worker.hosts.process import RunnerProcess
from dida.worker.hosts.shared import Runners
from dida.worker.runner import messages as m
from dida.worker.runner.code.lifecycle import is_forking
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.policy import ExecutionPolicy

SHARED_RUNNER_IDLE_SECONDS = 3.0
"""The seconds after which an idle shared runner (the process that runs steps in threads) is closed.

This applies only if all of the application's operators run in the process pool.
"""

ReadFiles = Callable[[], dict[str, bytes]]


def runners_for(
    settings: RunnerSettings, source: CodeSource, directory: str, read_files: ReadFiles | None = None
) -> Runners:
    """Return a `ForkedRunners` if the application forks its runners, or else a plain `Runners`."""
    kind = ForkedRunners if is_forking(source.app) else Runners
    return kind(settings, source, directory, read_files)


class ForkedPool(Pool):
    """A pool of fixed size. A process is replaced only once it has ended, so no two have the same index."""

    def __init__(self, settings: RunnerSettings, owner: ForkedRunners, directory: str) -> None:
        super().__init__(settings, owner.source, directory)
        self.size = 0
        self._owner = owner
        self._started = 0
        """The number of processes that the current parent has started successfully."""

    @property
    def is_warm(self) -> bool:
        """True once the pool has been filled, or a process has failed to start."""
        return self._started >= self.size or bool(self.problem)

    def on_new_parent(self, manifest: Manifest) -> None:
        """Reset the pool for a new parent process, and forget earlier failures.

        The pool's size is recomputed from `manifest`, which is the parent's description of the application.
        """
        wanted = manifest.pool.processes if manifest.pool else 0
        self.size = self._settings.pool_size(wanted) if any(spec.is_pooled for spec in manifest.specs.values()) else 0
        self._started = 0
        self.problem = ""
        self.slow_imports = 0

    def fill(self) -> None:
        """Fork the processes that are missing."""
        while len(self._all) < self.size and not self._has_just_failed():
            self._spawn()

    def _needs_process(self) -> bool:
        return len(self._all) < max(1, self.size)

    def _indexes_in_use(self) -> set[int]:
        return {each.launch.index for each in self._all}

    def _start(self, runner: RunnerProcess) -> None:
        self._owner.fork(runner, "pool")

    def _check_import(self) -> None:
        if self._has_just_failed() and self._owner.expects_import:
            raise ImportPostponed(self.problem, self._retry_at - self._reactor.seconds())
        super()._check_import()

    def _replace(self, runner: RunnerProcess) -> None:
        runner.spares_programs = True
        runner.send(m.Replace(0))
        runner.close()

    def _on_change(self, runner: RunnerProcess) -> None:
        if not runner.ended:
            self._started += 1
        super()._on_change(runner)
        self._owner.maintain_pool()

    def _tick(self) -> None:
        self._owner.check_parent()
        super()._tick()


class ForkedRunners(Runners):
    """Manages a parent process that imports the application once, and the runners that are forked from it."""

    pool: ForkedPool

    def __init__(
        self, settings: RunnerSettings, source: CodeSource, directory: str, read_files: ReadFiles | None
    ) -> None:
        super().__init__(settings, source, directory, read_files)
        self.pool = ForkedPool(settings, self, directory)
        self._parent: ParentProcess | None = None

    @property
    def loading(self) -> bool:
        """True while the parent process is importing the code or starting its pool."""
        return self._parent is not None and not self._parent.is_warm

    @property
    def has_parent(self) -> bool:
        """True while a parent runs that has imported the code."""
        return self._parent is not None and self._parent.usable

    @property
    def ends_pool_first(self) -> bool:
        """False: the pool need not be stopped first, because the parent process waits for its children."""
        return False

    async def find(self, name: str, file: str, budget: Budget) -> ExecutionPolicy:
        budget.set_queued(True, self._reactor.seconds())
        try:
            await self._warm_parent()
        finally:
            budget.set_queued(False, self._reactor.seconds())
        return self.known(name, file) or await super().find(name, file, budget)

    async def details(self) -> dict[str, Any]:
        await self._warm_parent()
        return self.manifest.details if self.manifest else {}

    def warm_up(self) -> None:
        """Start the parent and its pool, unless they run or have just failed."""
        self._start_parent()
        self.maintain_pool()

    def fork(self, runner: RunnerProcess, role: m.ChildRole) -> None:
        """Have the parent start a runner. Raises OSError, or UserError if the import has just failed."""
        self._start_parent()
        if self._parent is None:
            raise UserError(self.problem)
        self._parent.fork(runner, role)

    def maintain_pool(self) -> None:
        """Try to fork the missing pool processes, and record any startup failure.

        Notify the parent process once the pool has been filled for the first time, or a process has failed to start.
        Without a usable parent, do nothing.
        """
        parent = self._parent
        if parent is None or not parent.usable:
            return
        self.pool.fill()
        if not self._has_just_failed():
            self.problem = self.pool.problem
        if self.pool.is_warm and not parent.is_warm:
            parent.announce_warm()
            self._announce_change()

    def check_parent(self) -> None:
        """Kill the parent process if it is too slow to fork or reap its children."""
        if self._parent is not None:
            self._parent.kill_if_blocked()

    def close(self) -> None:
        parent, self._parent = self._parent, None
        super().close()
        if parent is not None:
            parent.close_children()  # a relay belongs to another group

    def _start_parent(self) -> None:
        if self._parent is None and not self._has_just_failed():
            parent = cast("ParentProcess | None", self._spawn(ParentProcess))
            self._parent = None if parent is None or parent.ended else parent

    async def _warm_parent(self) -> None:
        """Start the parent if needed, and wait until it has imported the code and started its pool.

        Both stages have a deadline. Raises StepFailed.
        """
        self._start_parent()
        while self._parent is None or not self._parent.is_warm:
            self._check_import()
            await self._next_change()
            self._start_parent()

    async def _main_process(self) -> RunnerProcess:
        await self._warm_parent()
        assert self._parent is not None
        return self._parent

    async def _imported(self) -> None:
        await self._warm_parent()
        if self.pool.problem:
            raise NotLoaded(self.pool.problem)

    def _start(self, runner: RunnerProcess) -> None:
        if isinstance(runner, ParentProcess):
            super()._start(runner)
        else:
            self.fork(runner, "shared")

    def _on_change(self, runner: RunnerProcess) -> None:
        parent = self._parent
        if parent is None or runner is not parent:
            if not runner.ended:
                runner.manifest = self.manifest or runner.manifest  # only the parent's is complete
        elif parent.ended:
            self._parent = None
            if parent.manifest is not None and not parent.is_warm:
                self._on_failed(f"the pool's parent {parent.ended}")
        elif parent.manifest is not None:
            self._policies = {(name, ""): policy for name, policy in parent.policies.items()}
            self.pool.on_new_parent(parent.manifest)
        super()._on_change(runner)
        self.maintain_pool()

    def _needs_ticks(self) -> bool:
        return any(each is not self._parent or not each.usable for each in self._all)

    def _review(self, runner: RunnerProcess) -> None:
        is_idle = (
            runner.usable and not runner.busy and self._reactor.seconds() > runner.used + SHARED_RUNNER_IDLE_SECONDS
        )
        if isinstance(runner, ParentProcess):
            runner.kill_if_blocked()
        elif runner is self._shared and is_idle and self._has_only_pooled_operators():
            self._shared = None
            runner.close()
        else:
            super()._review(runner)

    def _has_only_pooled_operators(self) -> bool:
        """Return True if all of the application's operators run in the process pool.

        DIDA's built-in operators are ignored, because they hold no state between steps.
        """
        manifest = self.manifest or Manifest()
        return all(spec.is_pooled or name.startswith("dida.") for name, spec in manifest.specs.items())
