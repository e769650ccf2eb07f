"""What signals do to a node's process: TERM and INT end it in order, HUP begins a new log, USR1 never kills."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

from dida.services.logs import NodeLog
from dida.services.pid_file import PidFile

ENDING = (signal.SIGTERM, signal.SIGINT)


def outlive_signals() -> None:
    """Survive HUP and USR1 from now on, and end on INT without a traceback, until `Signals` says what they do.

    Handlers, not SIG_IGN: a program that is started from here begins with the default.
    """
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda number, frame: None)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def postpone_ending(reactor: Any) -> None:
    """Have TERM and INT stop the reactor as soon as it runs, rather than kill a process that has a pid file."""
    signal.signal(signal.SIGTERM, reactor.sigTerm)
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, reactor.sigInt)


class Signals:
    """The signals of a process that runs `reactor`.

    HUP reopens the log and USR1 rotates it. The pid file is removed right before a second TERM or INT ends the process.
    """

    def __init__(self, reactor: Any, log: NodeLog | None, pid_file: PidFile | None) -> None:
        self._reactor = reactor
        self._asked = False
        self._pid_file = pid_file
        if log is not None:
            signal.signal(signal.SIGHUP, lambda number, frame: reactor.callFromThread(log.reopen))
            signal.signal(signal.SIGUSR1, lambda number, frame: reactor.callFromThread(log.rotate))
        reactor.callWhenRunning(self._take_over)

    def _take_over(self) -> None:
        """Twisted's own handlers are there by now: they stop the reactor, and keep the signal for the exit status."""
        for number in ENDING:
            first = signal.getsignal(number)
            if first is signal.SIG_DFL and number is signal.SIGINT:
                first = self._reactor.sigInt
            if callable(first):  # a job in the background of a script ignores INT
                signal.signal(number, self._handler(first))

    def _handler(self, first: Any) -> Callable[[int, object], None]:
        def end(number: int, frame: object) -> None:
            if self._asked:
                if self._pid_file is not None:
                    self._pid_file.remove()
                signal.signal(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
            self._asked = True
            first(number, frame)

        return end
