"""The fork server for isolated processes. It imports their modules once, since that takes far longer than a fork.

    python -m dida.worker.runner.process.fork_server

For each new process, the worker (`dida.worker.hosts.forks`) sends a line with a number, together with the process's
descriptors. The server answers `NUMBER pid PID`, and later `NUMBER ended STATUS` with the status from `waitpid`. If the
fork fails, it answers `NUMBER failed ERRNO`. The server has no threads, and it ends with its worker.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import socket
from contextlib import suppress

import twisted.internet.task  # noqa: F401 - most files of operators import it, and it takes long

from dida.worker.runner import messages as m
from dida.worker.runner.programs import watch_programs
from dida.worker.runner.single import main_isolated

DESCRIPTORS = (1, m.TO_WORKER, m.FROM_WORKER)
"""The descriptors that a new process gets, in the order in which they are sent."""


def serve() -> None:
    """Fork a process whenever the worker asks for one. This function returns only in the forked children."""
    os.setpgid(0, 0)  # Ctrl-C at a terminal is for the worker, which lets its steps end
    control = socket.socket(fileno=fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, 10))
    nothing = os.open(os.devnull, os.O_RDWR)
    for place in (0, m.TO_WORKER, m.FROM_WORKER):  # what is opened later has higher numbers than a process needs
        os.dup2(nothing, place)
    ended, wake = os.pipe()
    os.set_blocking(ended, False)
    os.set_blocking(wake, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    numbers: dict[int, int] = {}
    given: list[int] = []
    read = b""

    def say(*words: object) -> None:
        with suppress(ConnectionError):  # the worker has ended: the next look at the connection says so
            control.sendall(" ".join(map(str, words)).encode() + b"\n")

    while True:
        ready, _, _ = select.select([control.fileno(), ended], [], [])
        if ended in ready:
            os.read(ended, 65536)
            while numbers and (found := os.waitpid(-1, os.WNOHANG))[0]:
                say(numbers.pop(found[0]), "ended", found[1])
        if control.fileno() not in ready:
            continue
        try:
            data, descriptors, _, _ = socket.recv_fds(control, 65536, 16 * len(DESCRIPTORS))
        except ConnectionError:
            data = b""
        if not data:
            os._exit(0)
        given += descriptors
        *lines, read = (read + data).split(b"\n")
        for line in lines:
            number = int(line)
            mine, given = given[: len(DESCRIPTORS)], given[len(DESCRIPTORS) :]
            try:
                pid = os.fork()
            except OSError as problem:
                say(number, "failed", problem.errno or 0)
            else:
                if not pid:
                    signal.set_wakeup_fd(-1)
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    for place, descriptor in zip(DESCRIPTORS, mine, strict=True):
                        os.dup2(descriptor, place)
                    control.detach()
                    os.closerange(max(DESCRIPTORS) + 1, 2**16)
                    return
                numbers[pid] = number
                say(number, "pid", pid)
            for descriptor in mine:
                os.close(descriptor)


if __name__ == "__main__":
    watch_programs()
    serve()
    main_isolated()
