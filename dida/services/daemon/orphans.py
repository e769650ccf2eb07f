"""Reaps orphaned processes when a command is the first process of a container.

The kernel makes every orphan a child of process 1, where it stays a zombie until it is waited for. The command cannot
wait for arbitrary children itself, because it would take the exit statuses that Twisted and `subprocess` expect. So it
continues in a child, and process 1 only forwards signals and reaps.
"""

from __future__ import annotations

import os
import signal
from typing import NoReturn

SENT_BY_KERNEL = 0x80
"""Linux's `SI_KERNEL`: the `si_code` of a signal that the kernel has sent, as for Ctrl-C at a terminal."""


def reap_orphans() -> None:
    """If this is process 1, fork, so that the parent can act as init. Only the child returns.

    The parent reaps orphans, forwards signals, and exits with the child's status. Call this before any thread is
    started.
    """
    if os.getpid() != 1:
        return
    awaited = {signal.Signals[f"SIG{name}"] for name in ("CHLD", "TERM", "INT", "QUIT", "HUP", "USR1", "USR2")}
    has_terminal = any(map(os.isatty, (0, 1, 2)))
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    child = os.fork()
    if child:
        _act_as_init(child, awaited, has_terminal)
    if not has_terminal:
        os.setpgid(0, 0)  # otherwise a signal to the whole group would arrive twice
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _act_as_init(child: int, awaited: set[signal.Signals], has_terminal: bool) -> NoReturn:
    while True:
        received = signal.sigwaitinfo(awaited)
        is_typed = received.si_code == SENT_BY_KERNEL and received.si_signo in (signal.SIGINT, signal.SIGQUIT)
        if received.si_signo == signal.SIGCHLD:
            _reap(child)
        elif not (is_typed and has_terminal):  # the terminal has sent it to the child too
            os.kill(child, received.si_signo)


def _reap(child: int) -> None:
    """Wait for all processes that have ended, and exit if the command is among them."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
