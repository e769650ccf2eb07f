"""Makes the command that starts a background node wait until the node listens, or with `--wait` until it is ready.

Twisted's own wait hangs forever if the node dies too early to report. So the command forks first: its child becomes
twistd, whose child becomes the node. The node inherits the write end of a pipe, and twistd closes its own copy. The
command reads the other end until the node reports, every writer is gone, or the wait times out.

`twist` makes no daemon, so under `twist ... --wait` the command's child is the node itself.
"""

from __future__ import annotations

import os
import select
import signal
import sys
from contextlib import suppress

from dida.process.clock import monotonic, sleep

READY = b"r"
FAILED = b"f"
"""The byte with which a node reports a failed start on the pipe. The error message follows.

It is used if the pid file cannot be written. After other failures, the pipe just closes.
"""
TWISTD_EXIT_TIMEOUT = 1.0
"""The seconds for which the command waits for twistd to exit, once the node is ready or has died."""
EXIT_POLL_INTERVAL = 0.02
"""Seconds between two checks of whether twistd has exited."""


def fork_and_wait(command: str, name: str, seconds: float, log: str | None, is_daemon: bool = True) -> int:
    """Fork, and in the child return the pipe descriptor on which to report readiness.

    The parent never returns: it waits up to `seconds` for the report, and exits with the command's status.
    """
    ends = monotonic() + seconds
    read_end, write_end = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    child = os.fork()
    if child == 0:
        os.close(read_end)
        if is_daemon:
            _close_after_fork(write_end)
        return write_end
    os.close(write_end)
    status, problem = _outcome(read_end, child, name, seconds, ends, is_daemon)
    if problem:
        where = "" if log is None else f"; its log is {log}"
        sys.stderr.write(f"twistd {command}: {problem}{where}\n")
        sys.stderr.flush()
    os._exit(status)


def _outcome(hears: int, child: int, name: str, seconds: float, ends: float, is_daemon: bool) -> tuple[int, str]:
    """Wait for the node's report on the pipe `hears`, and return the command's exit status and error message."""
    readable, _, _ = select.select([hears], [], [], max(0.0, ends - monotonic()))
    if not readable:
        return 1, f"{name} is not ready after {seconds:g} s, and keeps running"
    word = os.read(hears, 1)
    if word == READY:
        if is_daemon:
            # The processes between this one and the node hold its port and its locks until they have ended.
            _status(child)
            select.select([hears], [], [], TWISTD_EXIT_TIMEOUT)
        return 0, ""
    status = _status(child)
    if word == FAILED:
        return 1, os.fsdecode(os.read(hears, select.PIPE_BUF))
    if status > 0:
        return status, ""  # it has said why
    return 1, f"{name} ended before it was ready"


def _status(child: int) -> int:
    """Wait for the twistd process to exit, and return its status. Kill it after `TWISTD_EXIT_TIMEOUT`.

    twistd hangs if the node has died. It reads a pipe from the node, but holds that pipe's write end open itself.
    """
    ends = monotonic() + TWISTD_EXIT_TIMEOUT
    while not (ended := os.waitpid(child, os.WNOHANG))[0]:
        if monotonic() >= ends:
            os.kill(child, signal.SIGKILL)
            return -signal.SIGKILL
        sleep(EXIT_POLL_INTERVAL)
    return os.waitstatus_to_exitcode(ended[1])


def _close_after_fork(says: int) -> None:
    """Arrange to close the pipe `says` in this process once it has forked the child that becomes the node."""
    me = os.getpid()

    def let_go() -> None:
        if os.getpid() == me:
            os.close(says)

    os.register_at_fork(after_in_parent=let_go)


def say_failed(descriptor: int, problem: str) -> None:
    """Send the reason for a failed start to the waiting command, since a daemon has no standard error."""
    with suppress(BrokenPipeError):
        os.write(descriptor, FAILED + os.fsencode(problem))


def say_ready(descriptor: int) -> None:
    """Tell the waiting command that the node is ready, and close the pipe. The command may have exited already."""
    with suppress(BrokenPipeError):
        os.write(descriptor, READY)
    os.close(descriptor)
