"""Moves `dida up --detach` into the background."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import click

from dida.file_modes import private
from dida.project.locate import STATE
from dida.protocols.clock import monotonic, sleep

THREADS = "/proc/self/task"
THREAD_EXIT_TIMEOUT = 5.0
"""Seconds to wait for other threads to exit."""
THREAD_EXIT_PAUSE = 0.2
"""Seconds to give them on a system that does not list them."""


def go_on_in_background(folder: Path) -> None:
    """Return in a new process of a new session. This one prints what that prints, and ends when its system is ready."""
    log = folder / "up.log"
    sys.stdout.flush()
    _await_other_threads()
    with open(log, "wb", opener=private) as output:
        if (child := os.fork()) == 0:
            os.setsid()
            with open(os.devnull, "rb") as nothing:
                os.dup2(nothing.fileno(), 0)
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            return
    status = 0
    is_over = False
    with log.open("rb") as file:
        unshown = b""
        while not is_over:
            sleep(0.05)  # a file can't be awaited
            ended, status = os.waitpid(child, os.WNOHANG)
            is_over = bool(ended) or (folder / STATE).exists()
            *lines, unshown = (unshown + file.read()).split(b"\n")
            for line in lines:
                _pass_on(line.decode(errors="replace"))
    sys.exit(os.waitstatus_to_exitcode(status))


def _await_other_threads() -> None:
    """Wait until the threads that have finished their work are gone.

    `Thread.join` can return while the thread still runs OpenSSL's exit handler, which holds a global lock. A child that
    is forked then inherits the locked lock, and freezes as soon as one of its threads uses TLS.
    """
    if not os.path.isdir(THREADS):
        sleep(THREAD_EXIT_PAUSE)
        return
    deadline = monotonic() + THREAD_EXIT_TIMEOUT
    while len(os.listdir(THREADS)) > 1 and monotonic() < deadline:
        sleep(0.005)


def _pass_on(line: str) -> None:
    """Print a line of the process in the background, with the advice that holds for a detached system."""
    line = line.replace("Next, in another terminal in this folder:", "Next:")
    click.echo(re.sub("^Ctrl-C stops ", "dida down stops ", line), err=line.startswith("dida: "))
