"""The signal handlers of a node under twistd: TERM and INT stop it, HUP reopens its log, and USR1 rotates the log.

The stop is graceful. HUP and USR1 do not kill the node, even if it has no log file.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

from dida.services.daemon.logs import NodeLog
from dida.services.daemon.pid_file import PidFile

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def outlive_signals() -> None:
    """Install the handlers for startup: ignore HUP and USR1, and exit on INT without a traceback.

    They apply until `Signals` replaces them. SIG_IGN is not used, because child programs would inherit it.
    """
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda number, frame: None)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def postpone_ending(reactor: Any) -> None:
    """Defer TERM and INT until the reactor runs, and have them stop the reactor then.

    Otherwise these signals would kill a starting process and leave its pid file behind.
    """
    signal.signal(signal.SIGTERM, reactor.sigTerm)
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, reactor.sigInt)


class Signals:
    """Installs the signal handlers of a node's process.

    HUP reopens the log and USR1 rotates it. A second TERM or INT removes the pid file and kills the process.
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
        """Wrap Twisted's handlers of TERM and INT, so that a second signal kills the process.

        Twisted has installed them by now. They stop the reactor, and record the signal for the exit status.
        """
        for number in STOP_SIGNALS:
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
