"""Keeps a process that user code forks from inheriting the node's ports, connections, pipes and signal handlers.

Such a child process would hold the port and the connections open after the node has exited, so that other nodes would
not notice the exit. The descriptors are redirected to /dev/null, so their numbers stay in use: the child's objects can
be closed, and their writes go nowhere. Programs that are executed inherit none of them anyway (close-on-exec).
"""

from __future__ import annotations

import os
import signal
import stat
from collections.abc import Callable, Container, Iterable
from threading import local
from typing import Any

Identity = tuple[int, int]


def leave_nothing_to_children(
    reactor: Any, others: Callable[[], Iterable[int]], in_child: Callable[[], None], spared: Container[int] = ()
) -> None:
    """Make each forked child release the node's file descriptors, reset the signal handlers, and call `in_child`.

    Call this in the node's own process, once its reactor runs. A child keeps the standard streams, and redirects these
    descriptors to /dev/null:

    - The sockets, pipes and the like that are open now, except those in `spared`, which belong to users' code.
    - The descriptors of the reactor.
    - The descriptors that `others` returns.
    """
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    early = {number: identity for number, identity in open_descriptors().items() if number not in spared}
    armed = True

    def after_fork() -> None:
        nonlocal armed
        if not armed:
            return  # a child of a child: its descriptors with these numbers are its own
        armed = False
        signal.set_wakeup_fd(-1)
        for signaled in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD):
            signal.signal(signaled, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        theirs = {number for number, identity in early.items() if _identity(number) == identity}
        for each in (*reactor.getReaders(), *reactor.getWriters()):
            theirs.add(each.fileno())
        theirs.update(others())
        for number in theirs:
            if number > 2:
                os.dup2(nothing, number, inheritable=False)
        in_child()

    # A SIGTERM that the node's handler took in a new child would be lost, and `Pool.terminate` would wait for ever.
    thread = local()

    def block() -> None:
        thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, thread.mask)

    os.register_at_fork(after_in_child=after_fork)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


def open_descriptors() -> dict[int, Identity]:
    """Return the open descriptors that are not files: sockets, pipes, epoll."""
    found = {}
    try:
        numbers: Iterable[int] = map(int, os.listdir("/proc/self/fd"))
    except OSError:
        numbers = range(1024)  # the process has just started, so its descriptors are low
    for number in numbers:
        identity = _identity(number)
        if number > 2 and identity is not None:
            found[number] = identity
    return found


def _identity(number: int) -> Identity | None:
    """Return the device and inode of a socket, pipe or the like. None for a file, a device or a closed descriptor."""
    try:
        what = os.fstat(number)
    except OSError:
        return None
    if stat.S_ISREG(what.st_mode) or stat.S_ISDIR(what.st_mode) or stat.S_ISCHR(what.st_mode):
        return None
    return what.st_dev, what.st_ino
