"""The isolated processes of one worker, which are forked by `dida.worker.runner.process.fork_server`."""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count
from typing import Any

from twisted.internet.error import ProcessDone, ProcessExitedAlready, ProcessTerminated
from twisted.internet.process import ProcessReader, ProcessWriter
from twisted.internet.protocol import Factory, ProcessProtocol, Protocol, connectionDone
from twisted.python.failure import Failure

from dida.worker.runner.messages import FROM_WORKER
from dida.worker.runner.process.fork_server import DESCRIPTORS

REQUEST_TIMEOUT = 1.0
"""The timeout, in seconds, for sending a request to the fork server."""
Lost = Callable[[int], None]
"""A callback for a process that could not be forked, or whose fork server was lost. It gets the errno, or 0."""


class Forked:
    """The Twisted transport of a child that another process has forked on the worker's behalf."""

    def __init__(self, reactor: Any, protocol: ProcessProtocol, lost: Lost, ends: Mapping[int, int]) -> None:
        self.pid: int | None = None
        self.lost = lost
        self._protocol = protocol
        self._killed = False
        self._ended = False
        self.pipes = {
            number: (ProcessWriter if number == FROM_WORKER else ProcessReader)(reactor, self, number, end)
            for number, end in ends.items()
        }

    def started(self, pid: int) -> None:
        """Record the pid of the newly forked process, and kill it if that was already requested."""
        self.pid = pid
        if self._killed:
            self.signalProcess("KILL")

    def ended(self, status: int) -> None:
        """Report the process's exit to its protocol, given the `waitpid` status."""
        self._ended = True
        code = os.waitstatus_to_exitcode(status)
        reason = ProcessTerminated(code, None, status) if code > 0 else ProcessTerminated(None, -code, status)
        self._protocol.processExited(Failure(reason if code else ProcessDone(status)))

    # --- what a ProcessProtocol needs of its transport --------------------------------------------

    def signalProcess(self, name: str) -> None:
        if self._ended:
            raise ProcessExitedAlready
        self._killed = True
        if self.pid is not None:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self.pid, getattr(signal, f"SIG{name}"))

    # --- what its pipes need ------------------------------------------------------------------------

    def childDataReceived(self, number: int, data: bytes) -> None:
        self._protocol.childDataReceived(number, data)

    def childConnectionLost(self, number: int, reason: Failure) -> None:
        os.close(self.pipes.pop(number).fileno())


class Forks(Protocol):
    """The worker's end of the connection to its fork server, which is started when it is needed."""

    def __init__(
        self, reactor: Any, environment: Callable[[], Mapping[str, str]], python: str = sys.executable
    ) -> None:
        self._reactor = reactor
        self._python = python
        self._environment = environment
        self._control: socket.socket | None = None
        self._processes: dict[int, Forked] = {}
        self._numbers = count()
        self._read = b""

    def start(self, protocol: ProcessProtocol, lost: Lost) -> None:
        """Start an isolated process. Raises OSError."""
        control = self._control or self._start_server()
        number, ends, given = next(self._numbers), dict[int, int](), list[int]()
        try:
            for place in DESCRIPTORS:
                reading, writing = os.pipe()
                ends[place], theirs = (writing, reading) if place == FROM_WORKER else (reading, writing)
                given.append(theirs)
            control.settimeout(REQUEST_TIMEOUT)  # hundreds of steps may begin at once
            socket.send_fds(control, [b"%d\n" % number], given)
        except BaseException:
            for end in ends.values():
                os.close(end)
            raise
        finally:
            control.settimeout(0)
            for theirs in given:
                os.close(theirs)
        process = self._processes[number] = Forked(self._reactor, protocol, lost, ends)
        protocol.makeConnection(process)

    def _start_server(self) -> socket.socket:
        control, theirs = socket.socketpair()
        with theirs:
            command = [self._python, "-m", "dida.worker.runner.process.fork_server"]
            ends = {0: theirs.fileno(), 1: 1, 2: 2}
            self._reactor.spawnProcess(ProcessProtocol(), command[0], command, env=self._environment(), childFDs=ends)
        with control:
            self._reactor.adoptStreamConnection(control.fileno(), socket.AF_UNIX, Factory.forProtocol(lambda: self))
        assert self.transport is not None
        mine: socket.socket = self.transport.getHandle()  # type: ignore[attr-defined]
        self._control = mine
        return mine

    def stop(self) -> None:
        """Close the connection, which makes the fork server exit."""
        if self._control is not None:
            self._control = None
            assert self.transport is not None
            self.transport.loseConnection()

    def dataReceived(self, data: bytes) -> None:
        *lines, self._read = (self._read + data).split(b"\n")
        for line in lines:
            number, what, value = line.split()
            process = self._processes[int(number)]
            if what == b"pid":
                process.started(int(value))
                continue
            del self._processes[int(number)]
            if what == b"ended":
                process.ended(int(value))
            else:
                process.lost(int(value))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Report all of the fork server's processes as lost. The next `start` launches a new server."""
        self._control = None
        self._read = b""
        processes, self._processes = self._processes, {}
        for process in processes.values():
            process.lost(0)
