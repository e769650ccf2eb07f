"""Ends the programs that a step has started when that step times out or is cancelled.

Python has no hook that tells of a new child process, so the functions that start one are wrapped. Only a program that
the step's own thread or main task has started counts. Those of a resource, of a background task or of a process pool
may be serving other steps too.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, wraps
from multiprocessing.process import BaseProcess
from threading import Timer
from typing import Any

from dida.process.clock import monotonic
from dida.worker.runner.process.table import kill_with_descendants, start_time

PRUNE_AT_PROCESS_COUNT = 256
"""The number of tracked child processes at which those that have exited are forgotten."""
GRACE = 2.0
"""How many seconds an abandoned step can still run new programs, for instance to clean up."""
POOL_PACKAGES = ("billiard", "concurrent", "joblib", "loky", "multiprocessing")
"""The packages that start processes on demand and keep them for later callers."""

current: ContextVar[Programs | None] = ContextVar("programs", default=None)


class Programs:
    """The programs that one attempt has started."""

    def __init__(self) -> None:
        self.main_task: object = None
        """The asyncio task of an `async def` step."""
        self._started: dict[int, str] = {}
        """The start time of each child process by pid, which distinguishes it from a later one with that pid."""
        self._killed_at: float | None = None

    def enter(self) -> None:
        """Track the programs that the current context starts from now on."""
        current.set(self)

    def note(self, pid: int) -> None:
        """Track a new child process, unless an asyncio task other than the step's main one has started it."""
        if self.main_task is not None and _current_task() not in (None, self.main_task):
            return
        if len(self._started) >= PRUNE_AT_PROCESS_COUNT:
            self._started = dict(self._running())
        self._started[pid] = start_time(pid)
        if self._killed_at is not None:
            timer = Timer(self._killed_at + GRACE - monotonic(), self.kill)
            timer.daemon = True
            with suppress(RuntimeError):  # there are no more threads
                timer.start()

    def kill(self) -> None:
        """Kill the attempt's running programs and their descendants.

        Programs that it starts later may run until GRACE seconds after the first call.
        """
        self._killed_at = self._killed_at or monotonic()
        kill_with_descendants(pid for pid, _ in self._running())

    def _running(self) -> Iterator[tuple[int, str]]:
        for pid, started in list(self._started.items()):
            with suppress(ChildProcessError):
                if hasattr(os, "waitid"):
                    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if start_time(pid) == started:
                    yield pid, started


def _current_task() -> object:
    asyncio = sys.modules["asyncio"]
    return asyncio._get_running_loop() and asyncio.current_task()


@cache
def watch_programs() -> None:
    """Wrap the functions that start processes. Call this before users' code is imported."""
    popen: Any = subprocess.Popen
    process: Any = BaseProcess
    popen.__init__ = _noting(popen.__init__, lambda arguments, result: arguments[0].pid)
    process.start = _noting(process.start, lambda arguments, result: arguments[0].pid)
    for name in ("fork", "posix_spawn", "posix_spawnp"):
        setattr(os, name, _noting(getattr(os, name), lambda arguments, result: result))
    os.system = _noting_system(os.system)
    for wrapper in (os.fork, os.posix_spawn, os.posix_spawnp, os.system):
        wrapper.__module__ = "os"  # pickle looks a function up there


def _noting(start: Callable[..., Any], pid_of: Callable[[tuple[Any, ...], Any], int]) -> Any:
    @wraps(start)
    def noting(*arguments: Any, **options: Any) -> Any:
        result = start(*arguments, **options)
        programs = current.get()
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if (
            programs is not None
            and caller.partition(".")[0] not in POOL_PACKAGES
            and (pid := pid_of(arguments, result))
        ):
            programs.note(pid)
        return result

    return noting


def _noting_system(system: Callable[[Any], int]) -> Any:
    """Wrap `os.system` so that a step's shell is started with `subprocess`, since the C library hides its pid."""

    @wraps(system)
    def noting(command: Any) -> int:
        if current.get() is None:
            return system(command)
        # With a `cwd`, it inherits the C library's environment, which has what `os.putenv` has set.
        code = subprocess.call(os.fspath(command), shell=True, close_fds=False, cwd=os.curdir)  # noqa: S602
        return -code if code < 0 else code << 8

    return noting
