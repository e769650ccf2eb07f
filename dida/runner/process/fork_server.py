"""The process from which those of operators are forked. It has imported what they need, which takes them ten times as
long as to be forked.

    python -m dida.runner.process.fork_server

Its worker (`forks`) sends a line of JSON for each, with a number and the words of `isolated`,
and the descriptors 0 to 3 of the process. It gets `NUMBER pid PID`, and in the end `NUMBER ended STATUS`, as from
`waitpid`; or `NUMBER failed ERRNO`. This process has no threads, and ends with its worker.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress

import twisted.internet.task  # noqa: F401 - most files of operators import it, and it takes long

from dida.runner.single import main

DESCRIPTORS = 4


def serve() -> Sequence[str]:
    """Fork processes for the worker. Return in each of them, with its words; the server itself never returns."""
    os.setpgid(0, 0)  # Ctrl-C at a terminal is for the worker, which lets its steps end
    control = socket.socket(fileno=fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, 10))
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, 0)
    os.dup2(nothing, DESCRIPTORS - 1)  # what comes later has higher numbers than a process needs
    ended, wake = os.pipe()
    os.set_blocking(ended, False)
    os.set_blocking(wake, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    numbers: dict[int, int] = {}
    given: list[int] = []
    read = b""
    words: list[str]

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
            data, descriptors, _, _ = socket.recv_fds(control, 65536, 16 * DESCRIPTORS)
        except ConnectionError:
            data = b""
        if not data:
            os._exit(0)
        given += descriptors
        *lines, read = (read + data).split(b"\n")
        for line in lines:
            number, words = json.loads(line)
            mine, given = given[:DESCRIPTORS], given[DESCRIPTORS:]
            try:
                pid = os.fork()
            except OSError as problem:
                say(number, "failed", problem.errno or 0)
            else:
                if not pid:
                    signal.set_wakeup_fd(-1)
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    for place, descriptor in enumerate(mine):
                        os.dup2(descriptor, place)
                    control.detach()
                    os.closerange(DESCRIPTORS, 2**16)
                    return words
                numbers[pid] = number
                say(number, "pid", pid)
            for descriptor in mine:
                os.close(descriptor)


if __name__ == "__main__":
    main(serve())
    sys.exit()
