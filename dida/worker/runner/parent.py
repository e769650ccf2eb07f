"""The parent process of an application with `fork = true`. It imports the code once, and forks runners and a relay.

It executes no steps, and has neither a reactor nor a thread of ours, so a child inherits no lock that is held. Each
child gets its own pipes to the worker. The parent only reports its exit status, and no child outlives the parent.

The exception is the thread of a remote command. A child that is needed during a slow one starts a fresh interpreter, as
all do if the application does not survive a fork.
"""

from __future__ import annotations

import atexit
import gc
import io
import multiprocessing.process
import multiprocessing.util
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import NoReturn

from msgspec.structs import replace

from dida.base.adapters import RELAY_MODULE
from dida.blobs.forking import keep_s3_usable_in_forks
from dida.client.sending import shared as shared_clients
from dida.process.clock import monotonic
from dida.worker.core.effects import StepFailed
from dida.worker.runner import messages as m
from dida.worker.runner import single
from dida.worker.runner.code.app import AppCode
from dida.worker.runner.commands import CommandThread
from dida.worker.runner.finding import find_target, operator_in
from dida.worker.runner.pipes import Pipes
from dida.worker.runner.policy import ExecutionPolicy
from dida.worker.runner.printing import Streams
from dida.worker.runner.process.children import end_forked_child, flush_streams
from dida.worker.runner.process.interpreter import python_command
from dida.worker.runner.process.launch import (
    clean_up,
    exit_now,
    heed_requests_to_stop,
    ignore_requests_to_stop,
    load_code,
    manifest_of,
    prepare_process,
    print_in_order,
)
from dida.worker.runner.unpatched import POLLIN, poll

PRELOADED_MODULES = ("dida.blobs.store", "dida.blobs.timed", "encodings.idna")
"""Modules to import before forking, which a step or its client would otherwise import on first use."""
MAIN_MODULES = {"pool": "dida.worker.runner.single", "shared": "dida.worker.runner.shared", "relay": RELAY_MODULE}
"""The module that a child runs if it needs a fresh interpreter, by role."""
STOPPING_TIMEOUT = 1.0
"""The most seconds that an exiting pool process waits for the parent to announce the shutdown."""
COMMAND_WAIT_SECONDS = 0.25
"""A fork waits for a running remote command to finish, until the command has run for this many seconds."""
UNKNOWN_STATUS = 255 << 8
"""The wait status to report for a child that the application's own code has reaped."""


class Parent:
    """Forks runners at the worker's request. `environment` has the variables from before the import."""

    def __init__(self, pipes: Pipes, code: AppCode, environment: dict[str, str]) -> None:
        self._pipes = pipes
        self._code = code
        self._environment = environment
        self._socket = socket.socket(fileno=m.FORK_SOCKET)
        self._children: dict[int, int] = {}
        """The id of the `Fork` message that created each child, by pid."""
        self._signal_reader, self._signal_writer = os.pipe()
        os.set_blocking(self._signal_writer, False)
        self._stopping_reader, self._stopping_writer = os.pipe()
        """This pipe becomes readable in all children once the shutdown has been announced."""
        self._next_heartbeat: float | None = None
        self._commands = CommandThread(pipes, code.lifecycle)

    def serve(self) -> None:
        """Act on the worker's messages until it closes the pipe."""
        while True:
            self._reap()
            if self._next_heartbeat is not None and monotonic() >= self._next_heartbeat:
                self._beat()
            if not (self._pipes.has_unread or self._wait(self._next_heartbeat, self._pipes.reading)):
                continue
            messages = self._pipes.read()
            if messages is None:
                return
            for message in messages:
                if isinstance(message, m.Fork):
                    self._fork(message)
                elif isinstance(message, m.Command):
                    self._commands.submit(message)
                elif isinstance(message, m.Warm):
                    self._code.lifecycle.on_ready()
                    self._beat()
                elif isinstance(message, m.Stopping):
                    self._code.lifecycle.on_stopping()
                    self._pipes.send(m.Answered(message.id, None))

    def shut_down(self, seconds: float) -> NoReturn:
        """Wait up to `seconds` for the children, which the worker has closed too, then clean up and exit."""
        deadline = monotonic() + seconds
        self._code.lifecycle.on_stopping()
        os.write(self._stopping_writer, b"x")
        self._reap()
        while self._children and monotonic() < deadline:
            self._wait(deadline)
            self._reap()
        self._code.lifecycle.on_stopped()
        clean_up()
        exit_now()

    def _beat(self) -> None:
        lifecycle = self._code.lifecycle
        lifecycle.on_heartbeat()
        interval = lifecycle.heartbeat_interval
        self._next_heartbeat = None if interval is None else monotonic() + interval

    def _wait(self, deadline: float | None, *descriptors: int) -> bool:
        """Sleep until a signal, the deadline, or input. Return True if one of the descriptors has input."""
        ready = _readable(deadline, self._signal_reader, *descriptors)
        if self._signal_reader in ready:
            os.read(self._signal_reader, 65536)
        return not ready.isdisjoint(descriptors)

    def _reap(self) -> None:
        """Report the runners that have ended. Any other children belong to the application."""
        signal.signal(signal.SIGCHLD, lambda number, frame: None)  # each time, since a receiver may have changed it
        signal.set_wakeup_fd(self._signal_writer, warn_on_full_buffer=False)
        for pid in list(self._children):
            try:
                ended, status = os.waitpid(pid, os.WNOHANG)
            except ChildProcessError:
                ended, status = pid, UNKNOWN_STATUS
            if ended:
                self._pipes.send(m.Exited(self._children.pop(pid), status))

    def _fork(self, request: m.Fork) -> None:
        may_inherit = self._commands.has_ended(COMMAND_WAIT_SECONDS)
        if may_inherit:
            self._code.before_fork(is_pooled=request.role == "pool")
            flush_streams()
            gc.collect()  # this sees only what is new since the last freeze
            gc.freeze()
        descriptors = socket.recv_fds(self._socket, 1, len(m.FORKED_PIPES))[1]
        try:
            pid = os.fork()
        except OSError as problem:
            self._pipes.send(m.Refused(request.id, f"its runner cannot be forked: {problem}"))
        else:
            if not pid:
                self._run_child(request, descriptors, may_inherit)
            self._children[pid] = request.id
        for descriptor in descriptors:
            os.close(descriptor)

    # --- in a child -------------------------------------------------------------------------------

    def _run_child(self, request: m.Fork, descriptors: list[int], may_inherit: bool) -> NoReturn:
        try:
            self._replace_descriptors(descriptors)
            Pipes().send(m.Forked(0, os.getpid()))
            if not (may_inherit and self._code.lifecycle.survives_fork):
                self._start_afresh(request.role)
            _drop_inherited_state()
            self._code.lifecycle.after_fork()
            if request.role == "pool":
                single.main_forked(self._code, self._await_stopping)
            elif request.role == "relay":
                self._run_relay()
            else:
                self._run_shared()
        except BaseException as problem:  # noqa: BLE001 - a child must never return to the parent's loop
            end_forked_child(problem)

    def _replace_descriptors(self, descriptors: list[int]) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._socket.close()
        for number, descriptor in zip(m.FORKED_PIPES, descriptors, strict=True):
            os.dup2(descriptor, number, inheritable=number == 1)
        os.dup2(1, 2)
        for descriptor in (*descriptors, self._signal_reader, self._signal_writer, self._stopping_writer):
            os.close(descriptor)

    def _await_stopping(self) -> None:
        _readable(monotonic() + STOPPING_TIMEOUT, self._stopping_reader)

    def _run_shared(self) -> NoReturn:
        """Run this child as a shared runner. Start a fresh interpreter if it has inherited a reactor.

        Processes cannot share a reactor.
        """
        if "twisted.internet.reactor" in sys.modules:
            self._start_afresh("shared")
        from dida.worker.runner import shared  # the pool does without most of Twisted

        shared.main(self._code)

    def _run_relay(self) -> NoReturn:
        main: Callable[[dict[str, str]], NoReturn] = import_module(RELAY_MODULE).main_forked
        main(self._environment)

    def _start_afresh(self, role: m.ChildRole) -> NoReturn:
        for number in m.FORKED_PIPES:
            os.set_inheritable(number, True)
        command = python_command("", MAIN_MODULES[role])
        os.execve(command[0], command, self._environment)  # noqa: S606


def _readable(deadline: float | None, *descriptors: int) -> set[int]:
    waiting = poll()
    for descriptor in descriptors:
        waiting.register(descriptor, POLLIN)
    milliseconds = None if deadline is None else 1000 * max(0.0, deadline - monotonic())
    return {descriptor for descriptor, _ in waiting.poll(milliseconds)}


def _drop_inherited_state() -> None:
    """Discard the parent's exit handlers, child list and clients after a fork, as `multiprocessing` does.

    The parent's exit handlers might delete what other processes still use.
    """
    atexit._clear()
    atexit.register(_flush_sentry)
    vars(multiprocessing.process)["_children"].clear()
    vars(multiprocessing.util)["_finalizer_registry"].clear()
    vars(multiprocessing.util)["_run_after_forkers"]()
    shared_clients.close_all()


def _reset_streams() -> None:
    """Give the standard streams new locks and empty buffers, since another thread may have been printing."""
    for stream in (sys.__stdout__, sys.__stderr__):
        buffer = getattr(stream, "buffer", None)
        if isinstance(buffer, io.BufferedWriter):
            with suppress(ValueError):  # the application has closed it
                io.BufferedWriter.__init__(buffer, buffer.raw)


def _flush_sentry() -> None:
    """Flush Sentry's events, if Sentry is in use.

    Sentry normally does this in an exit handler or a Celery patch. A forked child has neither.
    """
    if sentry := sys.modules.get("sentry_sdk"):
        sentry.flush()


def _policies(code: AppCode, timeout: float | None) -> dict[str, ExecutionPolicy]:
    policies = {}
    for name in code.files:
        with suppress(StepFailed):  # a runner reports this when the operator is called
            policies[name] = operator_in(code, name, find_target(code, name), timeout).policy
    return policies


def main() -> None:
    """Import the application, and fork runners until the worker closes its pipe."""
    os.setsid()
    ignore_requests_to_stop()
    os.register_at_fork(after_in_child=heed_requests_to_stop)
    print_in_order()
    os.register_at_fork(after_in_child=_reset_streams)
    environment = dict(os.environ)
    pipes = Pipes()
    launch = pipes.read_launch()
    prepare_process(launch)
    os.set_inheritable(m.FORK_SOCKET, False)
    pipes.keep_from_children(m.CRASH_DUMP, m.FORK_SOCKET)
    Streams().start()
    keep_s3_usable_in_forks()
    for name in PRELOADED_MODULES:
        import_module(name)
    code = load_code(launch, m.CRASH_DUMP, lambda why: pipes.send(m.Refused(0, why)), "parent")
    assert isinstance(code, AppCode)
    gc.freeze()
    manifest = replace(manifest_of(code, launch), details=code.details(code.files))
    pipes.send(m.Loaded(0, manifest, _policies(code, launch.timeout)))
    parent = Parent(pipes, code, environment)
    try:
        parent.serve()
        parent.shut_down(launch.close_timeout)
    except BaseException as problem:  # noqa: BLE001 - Python would wait for the application's threads
        end_forked_child(problem)
