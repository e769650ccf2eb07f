"""Startup and exit code for child processes that run users' code, such as runners and engine processes."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress
from threading import Timer
from typing import Literal, NoReturn

from msgspec.structs import replace

from dida.functions.resources import CLOSE_TIMEOUT, close_resources
from dida.protocols.monitor import tracing
from dida.protocols.wire.app import import_limit
from dida.protocols.wire.deployments import Manifest, bounded_warnings
from dida.worker.runner import messages as m
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.code.lifecycle import is_forking
from dida.worker.runner.code.loading import LoadingError
from dida.worker.runner.code.source import Code
from dida.worker.runner.imports import imports
from dida.worker.runner.printing import unbuffer_streams
from dida.worker.runner.process.children import end_children_with_this_process, flush_streams, kill_pools
from dida.worker.runner.process.crashes import watched_import
from dida.worker.runner.process.sandbox import enclose, end_with_parent, limit
from dida.worker.runner.programs import watch_programs

Role = Literal["shared", "pool", "parent", "single step"]


def print_in_order() -> None:
    """Send stdout and stderr to descriptor 1, line-buffered, so that their lines stay in order."""
    os.dup2(1, 2)
    for number, name in ((1, "stdout"), (2, "stderr")):
        stream = open(number, "w", 1, encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
        stream.reconfigure(write_through=bool(os.environ.get("PYTHONUNBUFFERED")))
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def ignore_requests_to_stop() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP.

    A terminal or systemd sends these signals to all processes at once. This process must survive them, because the
    worker lets its steps finish first.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, frame: None)  # unlike SIG_IGN, programs that it starts do not inherit it
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])  # the worker has blocked it for the start


def heed_requests_to_stop() -> None:
    """Restore the default handlers of SIGINT, SIGTERM and SIGHUP in a forked child.

    `multiprocessing` needs this, because it stops its children with SIGTERM.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


def prepare_process(launch: m.Launch) -> None:
    """Apply an isolated process's limits and sandbox, and make the process exit with its parent, as `launch` says.

    Call this before any second thread starts.
    """
    if (confinement := launch.confinement) is not None:
        os.environ.update(confinement.variables, TMPDIR=confinement.temporary)
        limit(confinement.memory, confinement.seconds)
        enclose(confinement.sandbox, launch.source.directory, confinement.temporary)
    elif launch.source.app:  # a plain folder's programs may outlive it, as they do in a worker
        end_children_with_this_process()
    if launch.parent:
        end_with_parent(launch.parent)


def load_code(
    launch: m.Launch,
    dump: int,
    refuse: Callable[[str], object],
    role: Role = "single step",
    inherited: AppCode | None = None,
) -> Code:
    """Load users' code and return it. On failure, call `refuse` with the reason and exit.

    If the import crashes, its stack is written to the file descriptor `dump`, unless `launch.import_timeout` is 0. A
    forked process passes its parent's code as `inherited`. That code is not imported again, but only set up for the
    `role`.
    """
    watch_programs()
    seconds = import_limit(launch.source.app, launch.import_timeout)
    try:
        with watched_import(dump, seconds) if seconds else nullcontext():
            code = inherited or launch.source.open()
            if role != "single step" and isinstance(code, AppCode):
                if inherited is None:
                    code.start()
                _take_role(code, role, launch)
    except LoadingError as problem:
        flush_streams()
        refuse(str(problem))
        os._exit(1)
    imports.adopt_current()
    unbuffer_streams()
    return code


def _take_role(code: AppCode, role: Role, launch: m.Launch) -> None:
    if role == "pool":
        code.start_pool_process(launch.index)
    elif role == "parent":
        code.lifecycle.preload()
    elif not is_forking(code.app):
        code.lifecycle.run_without_parent(launch.is_spare)


def manifest_of(code: Code, launch: m.Launch) -> Manifest:
    """Return an application's manifest, or an empty one for a plain folder.

    A deployment's warnings and problems are left out, since `dida deploy` prints them.
    """
    if not isinstance(code, AppCode):
        return Manifest()
    try:
        warnings = [] if launch.source.deployment else code.warnings()
    except LoadingError as problem:
        warnings = [str(problem)]
    problems = {} if launch.source.deployment else code.problems()
    return replace(code.manifest(), warnings=tuple(bounded_warnings(warnings)), details=problems)


def clean_up() -> None:
    """Close the resources, and let error trackers and loggers send what they have buffered."""
    close_resources()
    tracing.flush()
    _limit_wait_for_pools()
    atexit._run_exitfuncs()


def _limit_wait_for_pools() -> None:
    """Start a timer that kills the child processes of `multiprocessing` after CLOSE_TIMEOUT.

    The exit handler of `multiprocessing` waits for those children. An idle pool could otherwise use up all the time
    that this process has for exiting.
    """
    if (multiprocessing := sys.modules.get("multiprocessing")) and multiprocessing.active_children():
        timer = Timer(CLOSE_TIMEOUT, kill_pools)
        timer.daemon = True
        with suppress(RuntimeError):  # without a thread, the worker's limit applies
            timer.start()


def exit_now() -> NoReturn:
    """End the process, whatever its threads are doing."""
    flush_streams()
    with suppress(Exception):
        kill_pools()
    os._exit(0)
