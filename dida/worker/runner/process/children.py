"""Cleans up the child processes that users' code starts in a runner."""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn


def flush_streams() -> None:
    """Flush standard output and standard error."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the operator has replaced it
            stream.flush()


def end_children_with_this_process() -> Callable[[], None]:
    """Make Linux kill this process's whole group when this process dies, even by SIGKILL.

    Return a function that undoes this. The process must be the leader of its group. This has no effect on other
    systems, or in a sandbox that lacks the mechanism.

    The mechanism is a pipe whose two ends are set to send SIGKILL instead of SIGIO (fcntl(2)). Closing either end makes
    the other end send the signal.
    """
    if sys.platform != "linux":
        return lambda: None
    import fcntl  # the test fixture imports this module on Windows too

    ends = list(os.pipe())
    with suppress(OSError):  # some sandboxes lack it
        for end in ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def let_go() -> None:
        while ends:  # only once: in a child's child, the numbers may stand for other files
            os.close(ends.pop())

    def undo() -> None:
        for end in ends:
            fcntl.fcntl(end, fcntl.F_SETFL, 0)

    os.register_at_fork(after_in_child=let_go)
    return undo


def kill_pools() -> None:
    """Kill the children that `multiprocessing` has started, which would wait for work for ever."""
    if multiprocessing := sys.modules.get("multiprocessing"):
        for each in multiprocessing.active_children():
            each.kill()


def end_forked_child(problem: BaseException | None) -> NoReturn:
    """Exit a forked child with the status that Python would give it, but without running exit handlers.

    `problem` is the exception that its code has raised, if any.
    """
    code = problem.code if isinstance(problem, SystemExit) else problem
    try:
        if isinstance(code, BaseException):
            traceback.print_exception(code, file=sys.__stderr__)
        flush_streams()
    finally:
        os._exit(code & 0xFF if isinstance(code, int) else int(code is not None))
