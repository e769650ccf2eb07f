"""A worker's side of the process that forks an application's runners (`dida.worker.runner.parent`)."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any

from msgspec.structs import replace
from twisted.python.failure import Failure

from dida.worker.hosts.forks import Forked
from dida.worker.hosts.process import RunnerProcess
from dida.worker.runner import messages as m
from dida.worker.runner.policy import ExecutionPolicy

BLOCKED = "was blocked for longer than import-timeout: receivers of signals such as worker_ready must return sooner"


class _Transport(Forked):
    """The transport of a forked runner, which also tells the protocol when a pipe closes."""

    def childConnectionLost(self, number: int, reason: Failure) -> None:
        super().childConnectionLost(number, reason)
        self._protocol.childConnectionLost(number)


class ParentProcess(RunnerProcess):
    """The worker's handle on the process that imports an application and forks its runners.

    Fork requests that are made during the import wait in the pipe.
    """

    module = "dida.worker.runner.parent"

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.policies: dict[str, ExecutionPolicy] = {}
        self.is_warm = False
        """True once the first processes of its pool have started, or have failed to."""
        self._children: dict[RunnerProcess, _Transport] = {}

    def start(self, variables: Mapping[str, str]) -> None:
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        try:
            with theirs:
                self._start_interpreter(variables, {m.FORK_SOCKET: theirs.fileno()})
        except BaseException:
            self._socket.close()
            raise

    def fork(self, runner: RunnerProcess, role: m.ChildRole) -> None:
        """Start a runner as a child of this process. Raises OSError."""
        transport = _Transport(self._reactor, runner, lambda errno: None, self._send_pipes())
        self._children[runner] = transport
        runner.launch = replace(runner.launch, parent=self.pid)
        runner.await_fork()
        runner.makeConnection(transport)
        self.ask(lambda id: m.Fork(id, role)).addBoth(self._on_child_ended, runner)

    def _send_pipes(self) -> dict[int, int]:
        """Create the pipes for a new child, and send the child's ends to the parent process.

        Return the worker's end of each pipe, keyed by the pipe's descriptor number in the child.
        """
        ours: dict[int, int] = {}
        theirs: dict[int, int] = {}
        with ExitStack() as always, ExitStack() as on_error:
            for number in m.FORKED_PIPES:
                reading, writing = os.pipe()
                ours[number], theirs[number] = (writing, reading) if number == m.FROM_WORKER else (reading, writing)
                on_error.callback(os.close, ours[number])
                always.callback(os.close, theirs[number])
            with suppress(ConnectionError):  # the parent has just ended, which `on_exit` will report
                socket.send_fds(self._socket, [b"x"], list(theirs.values()))
            on_error.pop_all()
        return ours

    def announce_warm(self) -> None:
        """Tell the process, once, that its pool has started."""
        if not self.is_warm:
            self.is_warm = True
            self.send(m.Warm(0))

    def close_children(self) -> None:
        """Close all runners forked from this parent, which waits for them before it exits."""
        for child in list(self._children):
            child.close()

    def kill_if_blocked(self) -> None:
        """Kill the parent if it has taken longer than the import timeout to fork or reap a child."""
        if self.usable and any(map(self._keeps_waiting, list(self._children))):
            self.on_violation(BLOCKED)

    def _keeps_waiting(self, child: RunnerProcess) -> bool:
        if child.pid:
            return child.is_overdue(self.launch.import_timeout)
        return child.is_overdue(0) or (child.has_stalled() and not child.pid)

    def on_message(self, message: m.ToWorker) -> None:
        if isinstance(message, m.Loaded):
            self.policies = message.policies
            for child in self._children:
                child.await_fork()
        super().on_message(message)

    def on_exit(self, status: int) -> None:
        self._socket.close()
        for child in self._children:
            child.retired = True  # the step of one lost child must not move to the next
        super().on_exit(status)

    def _on_child_ended(self, answer: m.Exited | m.Refused | Failure, runner: RunnerProcess) -> None:
        transport = self._children.pop(runner)
        if isinstance(answer, m.Exited):
            transport.ended(answer.status)
            return
        if isinstance(answer, m.Refused):
            runner.on_violation(answer.why)
        elif self.manifest is None:
            runner.was_too_slow = self.was_too_slow
            runner.on_violation(self.ended)
        else:
            runner.has_lost_parent = True
            runner.on_violation(f"lost the pool's parent, which {self.ended}")
            if self.is_warm:
                runner.close()  # if it was still starting, the code is not to blame
        transport.ended(signal.SIGKILL)
