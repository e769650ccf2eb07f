"""Manages a process that runs a single node: its log, pid file and signals, and the command that awaits its start.

twistd still daemonizes it, but twistd's options for the pid file and the log are handled here.
"""

from __future__ import annotations

import gc
import os
import signal
import stat
import sys
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from typing import Any

from twisted.internet.task import LoopingCall
from twisted.logger import ILogObserver, LogPublisher

from dida.base.file_modes import is_stream, open_missing_streams
from dida.errors import UserError
from dida.process.clock import steady
from dida.process.forks import leave_nothing_to_children
from dida.process.shortage import raise_descriptor_limit
from dida.process.slowdown import stretched
from dida.services.daemon.account import account_of, acting_as
from dida.services.daemon.logs import STREAMS, NodeLog, observer, open_log
from dida.services.daemon.pid_file import PidFile, Unwritable, take_over_pid_file
from dida.services.daemon.readiness import fork_and_wait, say_failed, say_ready
from dida.services.daemon.signals import Signals, outlive_signals, postpone_ending
from dida.services.node_setup.ports import fail_while_starting

GC_YOUNG_THRESHOLD = 20_000
"""The garbage collector's threshold for its youngest generation. This many objects take a few megabytes.

With Python's default of 700, the collector keeps rescanning the objects of a few hundred requests in flight. That takes
a fifth of a worker's time.
"""
LISTEN_TIMEOUT = 60.0
"""The seconds for which the starting command waits for a daemon to listen, if `--wait` is not given.

The wait is longer on an overloaded machine.
"""
LOG_CHECK_INTERVAL = 1.0
"""Seconds between two checks of the log's size."""


def is_twist(options: Mapping[str, Any]) -> bool:
    """Return True for the options of `twist`, which runs twistd's plugins in the foreground."""
    return "reactorName" in options


def is_daemon(options: Mapping[str, Any]) -> bool:
    """Return True if the options of twistd or twist put the process into the background."""
    return not (is_twist(options) or options.get("nodaemon") or options.get("debug"))


class OwnProcess:
    """The process of the node `name`, with its log, pid file and signal handlers.

    - `command`: the twistd subcommand.
    - `twistd`: twistd's own options.
    - `wait`: the seconds for which the starting command waits for the node to be ready, or None.
    - `patience`: the seconds to wait for the node's previous process to exit.
    """

    def __init__(
        self,
        command: str,
        name: str,
        twistd: MutableMapping[str, Any],
        wait: float | None,
        patience: float,
        log_format: str = "text",
    ) -> None:
        self.command = command
        self.name = name
        self.wait = wait
        self.patience = patience
        self._in_background = is_daemon(twistd)
        self._account = account_of(twistd)
        file = twistd.get("logfile")
        elsewhere = not file or file == "-" or twistd.get("logger") or twistd.get("syslog")
        self.log_path = None if elsewhere else os.path.abspath(str(file))
        self.pid_file = take_over_pid_file(twistd, name, self._account)
        self.log_format = log_format
        self._to_console = not (file and file != "-") and not twistd.get("logger") and not twistd.get("syslog")
        if is_twist(twistd) and (log_format == "json" or twistd["logFormat"] == "text"):
            twistd["fileLogObserverFactory"] = lambda file: observer(file, name, log_format)
        self._twist = twistd if is_twist(twistd) and wait is not None and self.pid_file is not None else None
        """The options of `twist`, under `twist ... --wait` with a pid file, or else None.

        `outlive_twist` resets it to None.
        """
        if self._in_background and twistd.get("umask") is None:
            twistd["umask"] = _current_umask()  # twistd would give a daemon 077, and users' code with it
        self.connections: Callable[[], Iterable[int]] = tuple
        """A function that returns the file descriptors of the node's connections."""
        self._log: NodeLog | None = None
        self._waiter: int | None = None

    def on_begun(self) -> bool:
        """Note that the node is listening. Return True if the starting command still waits for it to be ready."""
        if self.wait is None:
            self.say_ready()
        return self._waiter is not None

    def begin(self) -> Any:
        """Set up this process for the node, and return the reactor. Raises UserError.

        It forks if a command has to wait for the node, opens the log, claims the pid file and installs signal handlers.
        """
        outlive_signals()
        _replace_closed_streams()
        raise_descriptor_limit()
        if self._in_background or self.wait is not None:
            seconds = stretched(LISTEN_TIMEOUT) if self.wait is None else self.wait
            self._waiter = fork_and_wait(self.command, self.name, seconds, self.log_path, self._in_background)
        if self.log_path is not None:
            self._log = open_log(self.log_path, self._account)
            self._check_rotation(self.log_path)
        if self.pid_file is not None:
            self._claim(self.pid_file)
        reactor = shared_reactor()
        Signals(reactor, self._log, self.pid_file)
        reactor.callWhenRunning(self._on_running, reactor)
        if self.pid_file is not None:
            reactor.addSystemEventTrigger("before", "shutdown", self.pid_file.leaving)
            reactor.addSystemEventTrigger("after", "shutdown", self.pid_file.remove)
        return reactor

    def log_to(self, application: Any) -> None:
        """Make the twistd application log to the node's log file or to standard output, unless it logs elsewhere."""
        if self._log is not None or self._to_console:
            application.setComponent(ILogObserver, observer(self._log or sys.stdout, self.name, self.log_format))

    def log_standard_streams(self) -> None:
        """Redirect a daemon's stdout and stderr to its log file, if the log format is text.

        This captures what subprocesses and C libraries print, which twistd would discard.
        """
        if self._in_background and self._log is not None and self.log_format == "text":
            for stream in STREAMS:
                os.dup2(self._log.fileno(), stream)

    def write_pid(self, reactor: Any) -> None:
        """Write the pid file, if there is one. Call this after the last fork, in the process that keeps running."""
        postpone_ending(reactor)
        if self.pid_file is None:
            return
        try:
            self.pid_file.write()
        except Unwritable as refusal:  # since the claim, the log may have taken the last block
            self._without_pid_file(refusal)

    def _without_pid_file(self, refusal: Unwritable) -> None:
        """Handle a pid file that cannot be written: warn and continue under twist, or exit under twistd."""
        if self._twist is not None:
            self.pid_file = None
            self._say(f"warning: {refusal.problem}, so this node has none: start it in another directory")
        elif self._waiter is not None:
            say_failed(self._waiter, str(refusal))
            raise SystemExit(1)
        else:
            fail_while_starting(self.command, str(refusal))

    def outlive_twist(self, reactor: Any) -> None:
        """Under `twist ... --wait`, write the pid file and detach from the standard streams, as a daemon does.

        Call this before any child process is started. Otherwise a script that captures the command's output would wait
        for the node to exit.

        If stdout is a file or systemd's journal, no reader waits for it. It then stays open, and still gets a copy of
        the log. Nothing is done if the options name no pid file, as in a directory that is not writable.
        """
        twist = self._twist
        if twist is None:
            return
        self.write_pid(reactor)
        self._twist = None

        released = [stream for stream in (0, *STREAMS) if _holds_command(stream)]
        if self._log is not None:
            observers = [observer(self._log, self.name, self.log_format)]
            if sys.stdout.fileno() not in released:
                observers.append(twist["fileLogObserverFactory"](sys.stdout))
            twist["fileLogObserverFactory"] = lambda file: LogPublisher(*observers)
        elif twist["logFile"] is sys.stderr:
            released = [stream for stream in released if stream != sys.stderr.fileno()]  # --log-file + asks for it

        with open(os.devnull, "r+b") as nowhere:
            for stream in released:
                os.dup2(nowhere.fileno(), stream)

    def say_ready(self) -> None:
        """Tell the starting command that the node is ready, if it is still waiting."""
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            say_ready(waiter)

    def _claim(self, pid_file: PidFile) -> None:
        """Claim the pid file. Raises UserError if it is taken or unwritable.

        Under the `twist` command, the node instead warns and runs without a pid file. `twist` has no option to choose
        another file.
        """
        try:
            pid_file.claim(self.patience, self._say)
        except UserError as refusal:
            if self._twist is None:
                raise
            if isinstance(refusal, Unwritable):
                self._without_pid_file(refusal)
                return
            self.pid_file = None
            self._say(f"warning: {pid_file.path} is taken, so this node has no pid file: start it in another directory")

    def _check_rotation(self, log: str) -> None:
        if self._account is None or is_stream(log):
            return
        log = os.path.realpath(log)
        with acting_as(self._account):
            for path in (os.path.dirname(log), log):
                if not os.access(path, os.W_OK, effective_ids=True):
                    problem = f"--uid {self._account.uid} cannot write to {path}, which rotating the log needs"
                    self._say(f"warning: {problem}: change its owner, or choose another --logfile")
                    return

    def _say(self, text: str) -> None:
        sys.stderr.write(f"twistd {self.command}: {text}\n")
        sys.stderr.flush()

    def _on_running(self, reactor: Any) -> None:
        leave_nothing_to_children(reactor, self._kept_open, self._in_child)
        if self._log is not None:
            looking = LoopingCall(self._log.look)
            looking.clock = reactor
            looking.start(LOG_CHECK_INTERVAL, now=False)
            looking.starttime = 0.0  # on whole seconds, to share a wake-up with the other timers

    def _kept_open(self) -> Iterable[int]:
        held = [] if self.pid_file is None else [self.pid_file.fileno()]
        return [*held, *self.connections()]

    def _in_child(self) -> None:
        if self._log is not None:
            self._log.disown()


def _holds_command(stream: int) -> bool:
    """Return True if leaving this stream open could keep the caller of the starting command waiting.

    That applies to a terminal, a pipe or a socket, except the socket of systemd's journal.
    """
    file = os.fstat(stream)
    is_journal = os.environ.get("JOURNAL_STREAM") == f"{file.st_dev}:{file.st_ino}"
    return os.isatty(stream) or stat.S_ISFIFO(file.st_mode) or (stat.S_ISSOCK(file.st_mode) and not is_journal)


def _replace_closed_streams() -> None:
    open_missing_streams()
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8", errors="replace"))  # noqa: SIM115


def _current_umask() -> int:
    umask = os.umask(0o077)  # it can only be read by setting it
    os.umask(umask)
    return umask


def shared_reactor() -> Any:
    """Prepare this process to run a node, and return twistd's reactor with a monotonic clock.

    This tunes the garbage collector, and makes SIGUSR1 harmless. Both affect the whole process, so call it only in a
    process that does nothing else.
    """
    signal.signal(signal.SIGUSR1, lambda number, frame: None)  # never kills
    from twisted.internet import reactor as installed

    gc.freeze()  # what was imported stays: no collection goes through it any more
    gc.set_threshold(GC_YOUNG_THRESHOLD)
    gc.enable()  # where dida.machine.pcs.launch has kept it from the imports
    return steady(installed)
