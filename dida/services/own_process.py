"""The process that is a node's own, from its command line to its end: log, pid file, signals, who waits for it.

twistd makes it a daemon; what twistd says about pid files and logs is taken over here.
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
from dida.protocols.clock import steady
from dida.protocols.forks import leave_nothing_to_children
from dida.protocols.shortage import raise_descriptor_limit
from dida.protocols.slowdown import stretched
from dida.services.account import account_of, acting_as
from dida.services.logs import STREAMS, NodeLog, observer, open_log
from dida.services.pid_file import PidFile, Unwritable, take_over_pid_file
from dida.services.ports import fail_while_starting
from dida.services.signals import Signals, outlive_signals, postpone_ending
from dida.services.waiting import fork_and_wait, say_failed, say_ready

YOUNG = 20_000
"""Objects made and not freed until the young ones are searched for cycles: some megabytes. With Python's own 700,
what some hundred requests in flight consist of is searched again and again, which is a fifth of a worker's time."""
BEGIN_TIME = 60.0
"""Seconds for a node in the background to listen, which the command waits for in any case."""
LOOK_INTERVAL = 1.0
"""Seconds between two looks at the log's size."""


def is_twist(options: Mapping[str, Any]) -> bool:
    """Return True for the options of `twist`, which runs twistd's plugins in the foreground."""
    return "reactorName" in options


def is_daemon(options: Mapping[str, Any]) -> bool:
    """Return True if the options of twistd or twist put the process into the background."""
    return not (is_twist(options) or options.get("nodaemon") or options.get("debug"))


class OwnProcess:
    """Of the node `name`, which `command` starts; `twistd` are twistd's own options.

    `wait`: seconds that the command waits for the node to be ready, if it does; `patience`: those for an older process
    of the node to end.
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
        """The options of twist, if its command returns while the node goes on."""
        if self._in_background and twistd.get("umask") is None:
            twistd["umask"] = _current_umask()  # twistd would give a daemon 077, and users' code with it
        self.connections: Callable[[], Iterable[int]] = tuple
        """The descriptors of the node's connections."""
        self._log: NodeLog | None = None
        self._waiter: int | None = None

    def on_begun(self) -> bool:
        """Note that the node listens; return True if a command also waits for it to be ready."""
        if self.wait is None:
            self.say_ready()
        return self._waiter is not None

    def begin(self) -> Any:
        """Become the node's process; the reactor, which is installed now. UserError when that can't be."""
        outlive_signals()
        _replace_closed_streams()
        raise_descriptor_limit()
        if self._in_background or self.wait is not None:
            seconds = stretched(BEGIN_TIME) if self.wait is None else self.wait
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
        """The log of a twistd application is this process's."""
        if self._log is not None or self._to_console:
            application.setComponent(ILogObserver, observer(self._log or sys.stdout, self.name, self.log_format))

    def log_standard_streams(self) -> None:
        """Send what subprocesses and C libraries print to a daemon's text log, instead of twistd's null device."""
        if self._in_background and self._log is not None and self.log_format == "text":
            for stream in STREAMS:
                os.dup2(self._log.fileno(), stream)

    def write_pid(self, reactor: Any) -> None:
        """This is the process that stays."""
        postpone_ending(reactor)
        if self.pid_file is None:
            return
        try:
            self.pid_file.write()
        except Unwritable as refusal:  # since the claim, the log may have taken the last block
            self._without_pid_file(refusal)

    def _without_pid_file(self, refusal: Unwritable) -> None:
        """Go on with a warning under twist, and end the process under twistd."""
        if self._twist is not None:
            self.pid_file = None
            self._say(f"warning: {refusal.problem}, so this node has none: start it in another directory")
        elif self._waiter is not None:
            say_failed(self._waiter, str(refusal))
            raise SystemExit(1)
        else:
            fail_while_starting(self.command, str(refusal))

    def outlive_twist(self, reactor: Any) -> None:
        """Under `twist ... --wait`, do what twistd does for a daemon. Call this before any child process is started.

        A script that captures the command's output would otherwise wait for the end of the node. Output that goes to
        a file or to systemd's journal holds nobody up, so the log is still copied there.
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
        """Tell who waits for it that the node is ready."""
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            say_ready(waiter)

    def _claim(self, pid_file: PidFile) -> None:
        """Under twist, nobody can choose another pid file, so the node does without one that it cannot have."""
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
            looking.start(LOOK_INTERVAL, now=False)
            looking.starttime = 0.0  # on whole seconds, to share a wake-up with the other timers

    def _kept_open(self) -> Iterable[int]:
        held = [] if self.pid_file is None else [self.pid_file.fileno()]
        return [*held, *self.connections()]

    def _in_child(self) -> None:
        if self._log is not None:
            self._log.disown()


def _holds_command(stream: int) -> bool:
    """Return True for a terminal, a pipe or a socket, whose other end expects the node to let go of it."""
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
    """The reactor that twistd installed, with a clock that never steps, in a process that does nothing else."""
    signal.signal(signal.SIGUSR1, lambda number, frame: None)  # never kills
    from twisted.internet import reactor as installed

    gc.freeze()  # what was imported stays: no collection goes through it any more
    gc.set_threshold(YOUNG)
    gc.enable()  # where dida.machine.pcs.launch has kept it from the imports
    return steady(installed)
