"""Finds operators in a thread, so that a slow import does not hold up the reactor."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from threading import get_native_id
from typing import Any

from twisted.internet.defer import Deferred

from dida.base.failure_kinds import FailureKind
from dida.functions.definition import Target
from dida.process.deadlines import Deadlines
from dida.process.progress_deadline import MAX_EXTENSION_FACTOR, Activity, ProgressDeadline
from dida.process.shortage import Lacking
from dida.worker.core.budget import MIN_EXTENSION
from dida.worker.core.effects import StepFailed
from dida.worker.runner.code.source import Code
from dida.worker.runner.failures import lacking
from dida.worker.runner.finding import find_target
from dida.worker.runner.imports import imports
from dida.worker.runner.policy import finite
from dida.worker.runner.thread_times import thread_times
from dida.worker.runner.threads import Threads, TimedOut, within

MAX_STUCK_IMPORTS = 50
"""How many hanging import threads are replaced by new threads. If more hang, no further file is loaded."""


class Loader:
    """The import thread of a worker or a shared runner. `timeout` is --operator-timeout, in seconds."""

    def __init__(self, reactor: Any, timeout: float | None) -> None:
        self.timeout = timeout
        self._now: Callable[[], float] = reactor.seconds
        self._deadlines = Deadlines(reactor)
        self._extended_until = 0.0
        """Until this time, the latest slow import counts as making progress, so queued imports keep waiting."""
        self.threads = Threads(reactor, 1, spare=MAX_STUCK_IMPORTS)

    def run(self, load: Callable[[], object]) -> Deferred[Any]:
        """Call a function that may import users' code in the import thread. Return its result, or TimedOut."""
        return self.threads.run(partial(imports.run, load), finite(self.timeout), finite(self.timeout))

    async def find(self, name: str, left: float, code: Code, deployment: str = "") -> Target:
        """Load an operator by name, and return its class or function within `left` seconds. Raises StepFailed."""
        try:
            found: Target | TimedOut = await self._while_progressing(partial(find_target, code, name, deployment), left)
        except Lacking as problem:
            raise lacking(problem.what) from None
        if isinstance(found, TimedOut):
            text = "its file, or another one, takes too long to import; fix it and restart this worker"
            raise StepFailed(f"could not be loaded in time: {text}", kind=FailureKind.IMPORT)
        return found

    async def _while_progressing(self, load: Callable[[], Target], left: float) -> Target | TimedOut:
        """Call `load` in the import thread, and return its result or TimedOut.

        The timeout is extended, up to a limit, while the thread makes progress on this import or on one ahead of it.
        """
        seconds = finite(self.timeout)
        ends = self._now() + min(left, MAX_EXTENSION_FACTOR * seconds)
        due = self._now() + seconds
        progress: ProgressDeadline | None = None

        def call() -> Target:
            nonlocal progress
            progress = ProgressDeadline(partial(_activity, get_native_id()), seconds, self._now())
            return load()

        def extension() -> float:
            if progress is None:  # its thread has had no core yet
                return MIN_EXTENSION
            if progress.passed(self._now()):
                return 0.0
            self._extended_until = progress.due + seconds / 2  # the next one looks only after so long
            return max(progress.due - self._now(), MIN_EXTENSION)

        def may_go_on() -> float:
            """Return how many more seconds to wait: 0 unless some import is making progress.

            Otherwise the steps that wait for a stuck file would use up one timeout after another.
            """
            nonlocal due
            if due > self._extended_until:  # not the present time, since a stalled reactor also delays the extension
                return 0.0
            due = self._now() + seconds / 2
            return seconds / 2

        running = self.threads.run(call, seconds / 2, ends - self._now(), extension=extension)
        try:
            found: Target | TimedOut = await within(self._deadlines, running, seconds, may_go_on)
        finally:
            running.cancel()
        return found


def _activity(native_id: int) -> Activity:
    return Activity(sum(thread_times(native_id)))
