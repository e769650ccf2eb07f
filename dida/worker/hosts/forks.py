"""The processes of one worker's operators, forked by `dida.runner.process.fork_server`."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from twisted.internet.error import ProcessDone, ProcessExitedAlready, ProcessTerminated
from twisted.internet.process import ProcessReader, ProcessWriter
from twisted.internet.protocol import Factory, ProcessProtocol, Protocol, connectionDone
from twisted.python.failure import Failure

from dida.runner.process.fork_server import DESCRIPTORS

PATIENCE = 1.0
"""Time in which the server takes a request, in seconds."""
Lost = Callable[[int], None]
"""Receives an error number when a process could not be started, or nobody knows what has become of it."""


class Forked:
    """One process, as the transport of its ProcessProtocol."""

    def __init__(self, reactor: Any, protocol: ProcessProtocol, lost: Lost, ends: Mapping[int, int]) -> None:
        self.pid: int | None = None
        self.lost = lost
        self._protocol = protocol
        self._killed = False
        self._ended = False
        writer = ProcessWriter(reactor, self, 0, ends[0])
        self.pipes = {0: writer} | {n: ProcessReader(reactor, self, n, end) for n, end in ends.items() if n}

    def started(self, pid: int) -> None:
        """The server has forked it."""
        self.pid = pid
        if self._killed:
            self.signalProcess("KILL")

    def ended(self, status: int) -> None:
        """It has ended, with a status of `waitpid`."""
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

    def writeToChild(self, number: int, data: bytes) -> None:
        if number in self.pipes:
            self.pipes[number].write(data)

    def closeChildFD(self, number: int) -> None:
        if number in self.pipes:
            self.pipes[number].loseConnection()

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

    def start(self, protocol: ProcessProtocol, words: Sequence[str], lost: Lost) -> None:
        """Start a process with these words, for `dida.runner.single`. Raises OSError."""
        control = self._control or self._start_server()
        number, ends, given = next(self._numbers), dict[int, int](), list[int]()
        try:
            for place in range(DESCRIPTORS):
                reading, writing = os.pipe()
                ends[place], theirs = (reading, writing) if place else (writing, reading)
                given.append(theirs)
            control.settimeout(PATIENCE)  # where hundreds begin at once
            socket.send_fds(control, [json.dumps([number, words]).encode() + b"\n"], given)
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
            command = [self._python, "-m", "dida.runner.process.fork_server"]
            ends = {0: theirs.fileno(), 1: 1, 2: 2}
            self._reactor.spawnProcess(ProcessProtocol(), command[0], command, env=self._environment(), childFDs=ends)
        with control:
            self._reactor.adoptStreamConnection(control.fileno(), socket.AF_UNIX, Factory.forProtocol(lambda: self))
        assert self.transport is not None
        mine: socket.socket = self.transport.getHandle()  # type: ignore[attr-defined]
        self._control = mine
        return mine

    def stop(self) -> None:
        """Let the server end."""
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
        """The server has ended: the next process gets another one."""
        self._control = None
        self._read = b""
        processes, self._processes = self._processes, {}
        for process in processes.values():
            process.lost(0)
