"""A worker's end of the pipes to a process that runs users' code."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from itertools import count
from typing import Any

import msgspec
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from dida.blobs.stalls import stalls
from dida.protocols.connections.direct_writes import Writer
from dida.protocols.wire import grammar
from dida.worker.hosts.invalid_turns import decode_invalid_turn
from dida.worker.runner import messages as m
from dida.worker.runner.process.crashes import MAX_DUMP_BYTES

MAX_DRAIN_READS = 64
"""The maximum number of reads with which `take_rest` drains one pipe."""


_numbers = count()
_DECODER = grammar.decoder_of(m.ToWorker)


def decode_message(line: bytes) -> Any:
    """Decode a line from a child process. Raises msgspec.DecodeError."""
    try:
        return _DECODER.decode(line)
    except msgspec.ValidationError:
        return decode_invalid_turn(line)


class ChildProcess(ProcessProtocol):
    """The base protocol for exchanging JSON messages with a child process that runs users' code.

    It sends `launch` on connecting. Subclasses handle the child's messages, output and exit.
    """

    def __init__(self, launch: m.Launch, max_line: int) -> None:
        self.launch = launch
        self.has_exited = False
        self.dump = b""
        """What `faulthandler` has written about a crash."""
        self._pipes: dict[int, Any] = {}
        self._lines = grammar.LineBuffer(max_line)
        self._pid = 0
        self._number = next(_numbers)

    @property
    def pid(self) -> int:
        """The process's id, or 0 while that is not known."""
        self._pid = self._pid or getattr(self.transport, "pid", None) or 0
        return self._pid

    def on_message(self, message: m.ToWorker) -> None:
        """Take a message from the process."""
        raise NotImplementedError

    def on_output(self, data: bytes) -> None:
        """Take what the process has written to standard output or standard error."""
        raise NotImplementedError

    def on_violation(self, why: str) -> None:
        """Kill a process that has misbehaved, for example by sending an invalid line. `why` is the reason to report."""
        raise NotImplementedError

    def on_exit(self, status: int) -> None:
        """Handle the process's exit. `status` is its exit code, or the negated number of the signal that killed it."""
        raise NotImplementedError

    def send(self, message: m.Message) -> None:
        """Write a message, unless the process has ended."""
        self._write(grammar.to_json(message) + b"\n")

    def _write(self, lines: bytes) -> None:
        if not self.has_exited and m.FROM_WORKER in self._pipes:
            self._writer.write(lines)

    def kill_group(self) -> None:
        """Kill the process together with the programs that it has started."""
        for send in (os.killpg,) if self.has_exited else (os.killpg, os.kill):
            with suppress(ProcessLookupError, PermissionError):
                if self.pid:
                    send(self.pid, signal.SIGKILL)

    def take_rest(self, *descriptors: int) -> None:
        """Read and handle the data that is already waiting in the given pipes."""
        for number in descriptors:
            with suppress(OSError):
                for _ in range(MAX_DRAIN_READS):
                    if not ((pipe := self._pipes.get(number)) and (data := os.read(pipe.fd, 65536))):
                        break
                    self.childDataReceived(number, data)

    def close_pipes(self) -> None:
        """Close this end of all pipes. Programs that the process has started may hold the other ends for ever."""
        for pipe in list(self._pipes.values()):
            pipe.loseConnection()

    # --- ProcessProtocol ------------------------------------------------------------------------

    def connectionMade(self) -> None:
        transport: Any = self.transport
        self._pid = transport.pid or 0
        self._pipes = transport.pipes
        if 0 in self._pipes:
            self._pipes[0].loseConnection()
        self._writer = Writer(self._pipes[m.FROM_WORKER])
        launch = msgspec.to_builtins(self.launch)
        self._writer.write(json.dumps(launch).encode() + b"\n")  # paths need not be UTF-8

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        if childFD == m.TO_WORKER:
            self._take_lines(data)
        elif childFD == m.CRASH_DUMP:
            self.dump = (self.dump + data)[:MAX_DUMP_BYTES]
        else:
            self.on_output(data)

    def _take_lines(self, data: bytes) -> None:
        for line in self._lines.take(data):
            try:
                message = decode_message(line)
            except (msgspec.DecodeError, UnicodeError, RecursionError):
                self.on_violation("wrote to the descriptor of the connection to its worker")
                return
            if isinstance(message, m.Stalled):
                stalls.on_report(self._number, message.stores)
            else:
                self.on_message(message)
        if self._lines.overlong:
            self.on_violation(f"sent more than {self._lines.limit} bytes in one line: write less at a time")

    def processExited(self, reason: Failure) -> None:
        self.has_exited = True
        self.take_rest(m.TO_WORKER, m.CRASH_DUMP, 1, 2)
        self.close_pipes()
        stalls.on_child_ended(self._number)
        ending: Any = reason.value
        self.on_exit(-ending.signal if ending.signal else ending.exitCode)
