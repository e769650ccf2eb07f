"""Detects and describes holdups: a task holds something, such as the event loop, that others in its process need.

The process checks a few times a second, and reports what has stayed the same for long. A held GIL or a blocked reactor
stops these checks too, so the worker detects those (`RunnerProcess.holdups`). Imports, executors and asgiref are read
through private names. If one of those is missing, that kind of wait goes unreported.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Hashable, Iterable, Iterator

from dida.functions.resources import awaited_resources
from dida.worker.runner.attempt import Attempt
from dida.worker.runner.awaited_tasks import awaited_chain
from dida.worker.runner.executor import SharedExecutor
from dida.worker.runner.loops import Loop
from dida.worker.runner.stacks import frames_of_task, module_of

LOOP_BLOCKED_SECONDS = 5.0
"""The seconds after which an asyncio loop that has not reacted counts as blocked."""
LONG_HOLD_SECONDS = 30.0
"""The seconds after which a wait for something shared, such as an import lock or an executor thread, is reported."""
MAX_NAMED_RUNS = 8
"""The maximum number of names in each list of runs in a warning."""
_LONG = f"for over {LONG_HOLD_SECONDS:g} s"

Holds = Iterator[tuple[Hashable, str]]
"""An iterator of (key, warning), one for each shared thing that tasks are waiting for.

The key stays the same while the wait lasts.
"""


def runs_text(runs: Iterable[str]) -> str:
    """Format run names as "run A" or "runs A, B". A long list ends in "and N more"."""
    names = list(dict.fromkeys(filter(None, runs)))
    if not names:
        return "background work"
    text = ", ".join(names[:MAX_NAMED_RUNS])
    if len(names) > MAX_NAMED_RUNS:
        text += f" and {len(names) - MAX_NAMED_RUNS} more"
    return f"run {text}" if len(names) == 1 else f"runs {text}"


class Holdups:
    """Detects the tasks in one process that block others for a long time. Only one thread may use it."""

    def __init__(self) -> None:
        self.is_loop_blocked = False
        self._since: dict[Hashable, float] = {}
        self._pinged_at: float | None = None
        self._pinged: Loop | None = None

    def look(self, attempts: Collection[Attempt], loop: Loop | None, now: float) -> list[str]:
        """Check for tasks that block others, and return a warning for each long-lasting case.

        `now` is the current time, in seconds.
        """
        holds = dict([*_resources(), *_imports(attempts), *_executor(loop), *_sync_thread(attempts)])
        self._since = {key: self._since.get(key, now) for key in holds}
        texts = [text for key, text in holds.items() if now >= self._since[key] + LONG_HOLD_SECONDS]

        self.is_loop_blocked = loop is not None and self._delay_of(loop, now) >= LOOP_BLOCKED_SECONDS
        if loop is not None and self.is_loop_blocked:
            texts += _blocked_loop(attempts, loop)
        return texts

    def _delay_of(self, loop: Loop, now: float) -> float:
        since = self._pinged_at
        if since is not None and loop is self._pinged:
            return now - since
        if loop.running or loop.waiting:
            self._pinged, self._pinged_at = loop, now
            loop.call_soon(self._on_pong)
        return 0.0

    def _on_pong(self) -> None:
        self._pinged_at = None


def _named(attempts: Iterable[Attempt]) -> str:
    return runs_text(f"{each.start.meta.run} ({each.start.name})" for each in attempts)


def _blocked_loop(attempts: Collection[Attempt], loop: Loop) -> Iterator[str]:
    current = asyncio.current_task(loop.asyncio)
    begun = [(each, task) for each in attempts if (task := each.programs.main_task)]
    blocking = [each for each, task in begun if current in awaited_chain(task)]
    held = [each for each, _ in begun if each not in blocking] + list(loop.waiting)
    if held:
        text = f"{_named(blocking[:1])} blocks the asyncio loop, which stops {_named(held)}"
        yield f"{text}: await slow calls, or use def"


def _resources() -> Holds:
    for resource, runs in awaited_resources().items():
        if len(set(runs)) > 1:
            name = getattr(resource, "__name__", "")
            text = f"{runs_text(runs[:1])} has been making the resource {name} {_LONG}"
            yield (resource, runs[0]), f"{text}, which stops {runs_text(runs[1:])}"


def _imports(attempts: Collection[Attempt]) -> Holds:
    blocked = getattr(sys.modules.get("_frozen_importlib"), "_blocking_on", {})
    for attempt in attempts:
        locks = blocked.get(attempt.thread) or []
        for lock in list(locks) if isinstance(locks, list) else [locks]:  # it is a list since Python 3.12
            if (owner := getattr(lock, "owner", None)) not in (None, attempt.thread):
                holder = _named(each for each in attempts if each.thread == owner)
                yield lock, f"{holder} has been in the import of {lock.name} {_LONG}, which stops other tasks"


def _executor(loop: Loop | None) -> Holds:
    executor = loop and getattr(loop.asyncio, "_default_executor", None)
    if not isinstance(executor, SharedExecutor):
        return
    calls = executor.calls.copy()
    running = {future: run for future, run in calls.items() if future.running()}
    held = [run for future, run in calls.items() if future not in running]
    if running and held and len(set(calls.values())) > 1:
        text = f"asyncio's default executor has been filled by {runs_text(running.values())} {_LONG}"
        remedy = f"raise executor-threads under [worker] from {executor.size}, or give long calls their own executor"
        # Spare threads come and go while the usual ones stay blocked, so only those restart the clock.
        yield (executor, executor.threads_freed), f"{text}, which stops {runs_text(held)}: {remedy}"


def _sync_thread(attempts: Collection[Attempt]) -> Holds:
    """Yield a (key, warning) pair if steps are queued for the single thread of asgiref's `sync_to_async`.

    This does not happen in a Django project, where each step has its own thread for such calls.
    """
    adapter = getattr(sys.modules.get("asgiref.sync"), "SyncToAsync", None)
    queue = getattr(getattr(adapter, "single_thread_executor", None), "_work_queue", None)
    if queue is None or queue.empty():
        return
    callers = {}
    for attempt in attempts:
        task = attempt.programs.main_task
        frames = frames_of_task(task, None) if task else []
        if frames and module_of(frames[-1]) == "asgiref.sync":
            callers[frames[-1]] = attempt
    if callers:
        text = f"the one thread of sync_to_async has held up {_named(callers.values())} {_LONG}"
        yield next(iter(callers)), f"{text}: pass thread_sensitive=False for long calls"
