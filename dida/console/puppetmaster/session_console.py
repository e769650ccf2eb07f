"""The console of a session: standard input and output, the terminal's modes and width, the progress line."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any, cast

from twisted.internet import defer
from twisted.internet.task import LoopingCall
from twisted.python.failure import Failure

from dida.console.editing import EditedLine
from dida.console.puppetmaster.tty import HistoryFile, TerminalMode, is_dumb, page_of, width_of
from dida.console.style import FAINT
from dida.console.terminal import EditedConsole
from dida.process.shared_streams import (
    FOREGROUND_INTERVAL,
    StreamReader,
    StreamWriter,
    is_background_job,
    write_if_possible,
)
from dida.protocols.stdio import Console, ConsoleListener, KeyReader, ScriptConsole, TypedConsole

OUTPUT_DEADLINE = 2.0
"""The seconds to wait for a slow reader to consume the remaining output after a signal."""
PAGER_DEADLINE = 600.0
"""The seconds to wait for the remaining output to be read at a normal exit, when a person may be using a pager."""
MAX_UNREAD_BYTES = 2**20
"""The limit on unread console output, in bytes. Above it, `monitor` skips events instead of printing them."""
PROGRESS_INTERVAL = 0.2
"""Time between two updates of the progress line, in seconds."""


class SessionConsole:
    """A session's input and output, adapted to whether they are a terminal, a pipe or a file.

    Commands print through this object, which implements `dida.console.puppetmaster.line_work.Output`. `listener`
    receives the input. `history` is the path of the command history file.
    """

    def __init__(self, reactor: Any, listener: ConsoleListener, history: str) -> None:
        self.reactor = reactor
        self.page = page_of(1, os.environ)
        self.protocol = self._protocol(listener)
        self._terminal = TerminalMode(0) if isinstance(self.protocol, EditedConsole) else None
        self._history = HistoryFile(history, self.say)
        self._bar = ""
        self._readers: list[StreamReader] = []
        self._writer: StreamWriter | None = None
        self._is_resting = False
        self._waiting: LoopingCall | None = None

    def _protocol(self, listener: ConsoleListener) -> Console:
        if not os.isatty(0):
            return ScriptConsole(listener)
        if not os.isatty(1) or is_dumb(os.environ):
            return TypedConsole(listener)
        return EditedConsole(self.page, EditedLine(), listener)

    @property
    def plays_script(self) -> bool:
        """Whether standard input is a script."""
        return isinstance(self.protocol, ScriptConsole)

    def open(self, stays: bool = False) -> None:
        """Start reading standard input and writing standard output.

        With `stays`, a closed terminal on standard output is noticed only at the next print, which then ends the
        session. SIGHUP still ends it at once, unless that signal is ignored.
        """
        if self._terminal is not None:
            self._handle_terminal_signals()
            self._terminal.raw()

        self._writer = StreamWriter(self.reactor, 1, self.protocol.writeConnectionLost)
        if not (stays and os.isatty(1)):
            self._writer.watch()
        self.protocol.makeConnection(cast(Any, self._writer))
        self._readers.append(
            StreamReader(self.reactor, 0, self.protocol.dataReceived, self.protocol.readConnectionLost)
        )
        if self.page.width is not None:
            signal.signal(signal.SIGWINCH, self._resized)

    def read_keys(self, terminal: int, on_enter: Callable[[], None]) -> None:
        """Report each press of Enter on a terminal, while standard input is a script."""
        self._readers.append(StreamReader(self.reactor, terminal, KeyReader(on_enter).dataReceived, lambda: None))

    def _handle_terminal_signals(self) -> None:
        """Restore the terminal before a signal stops or kills the process."""
        if signal.getsignal(signal.SIGTSTP) is signal.SIG_DFL:
            signal.signal(signal.SIGTSTP, lambda number, frame: self.reactor.callFromThread(self.suspend, os.getpid()))
        if signal.getsignal(signal.SIGQUIT) is signal.SIG_DFL:
            signal.signal(signal.SIGQUIT, self._quit)

    def _quit(self, number: int, frame: object) -> None:
        self.rest()
        self._flush()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    def _flush(self) -> None:
        if self._writer is not None:
            self._writer.flush(OUTPUT_DEADLINE)

    def _resized(self, number: int, frame: object) -> None:
        self.page.width = width_of(1)
        self.reactor.callFromThread(self.protocol.draw)

    def load_history(self) -> None:
        """Read the lines of earlier sessions."""
        if isinstance(self.protocol, EditedConsole):
            self.protocol.line = EditedLine(self._history.lines())

    def keep(self, text: str) -> None:
        """Add a typed line to the history file."""
        if isinstance(self.protocol, EditedConsole):
            self._history.append(text.strip())

    # --- output ---------------------------------------------------------------------------------

    def say(self, text: str) -> None:
        """Print a line. Control characters other than the console's own colours are escaped."""
        if self.protocol.transport is not None:
            self.protocol.say(self.page.paint.escaped(text))

    def is_behind(self) -> bool:
        """Return True while more than MAX_UNREAD_BYTES bytes of output wait for their reader."""
        return self._writer is not None and self._writer.unread > MAX_UNREAD_BYTES

    def say_aside(self, text: str) -> None:
        """Print a line of minor importance."""
        self.say(self.page.paint.word(FAINT, text))

    def progress(self, text: str) -> None:
        """Show the progress of one command in the last line; an empty text removes it."""
        self._bar = text
        self._draw_progress(text)

    def _draw_progress(self, text: str) -> None:
        self.protocol.progress("" if is_background_job(1) else text)  # it would overwrite the shell's prompt

    def show_waiting(self, line: Callable[[], str], on_bug: Callable[[Failure], None]) -> None:
        """Keep refreshing the progress line of a script, if the output is a terminal that can move its cursor.

        `line` returns the text, which is shown unless a command is showing its own progress.
        """
        if self.page.width is not None and not is_dumb(os.environ):
            self._waiting = LoopingCall(lambda: self._draw_progress(self.page.paint(FAINT, self._bar or line())))
            self._waiting.clock = self.reactor
            self._waiting.start(PROGRESS_INTERVAL).addErrback(on_bug)

    def suspend(self, pid: int = 0) -> None:
        """Stop one process, or by default the whole job as Ctrl-Z does; return when it is continued."""
        assert self._terminal is not None
        self.protocol.rest()
        self._flush()
        self._terminal.suspend(pid)
        self._resume(self._terminal)

    def _resume(self, terminal: TerminalMode) -> None:
        if self._is_resting:
            return
        if is_background_job(0):  # after `bg` or `kill`, changing the modes would stop the job again
            self.reactor.callLater(FOREGROUND_INTERVAL, self._resume, terminal)
            return
        terminal.raw()
        self.page.width = width_of(1)
        self.protocol.prompt()

    # --- the end --------------------------------------------------------------------------------

    def rest(self) -> None:
        """Stop reading, remove the prompt and the progress, and restore the terminal's modes."""
        self._is_resting = True
        for reader in self._readers:
            reader.stop()
        if self._waiting is not None and self._waiting.running:
            self._waiting.stop()
        self.protocol.rest()
        if self._terminal is not None:
            self._terminal.restore()

    async def close(self, patient: bool = False) -> bool:
        """Wait until the output is written or its reader has gone. Return False if the reader was too slow."""
        if self._writer is None:
            return True
        written = self._writer.finish()
        if patient:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) is not signal.SIG_IGN:
                    signal.signal(number, lambda number, frame: self.reactor.callFromThread(written.cancel))

        try:
            await written.addTimeout(PAGER_DEADLINE if patient else OUTPUT_DEADLINE, self.reactor)
        except (defer.CancelledError, defer.TimeoutError):
            write_if_possible(2, b"puppetmaster: the output was cut short, because it was not read in time\n")
            return False
        return True
