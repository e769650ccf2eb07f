"""Terminal helpers for the console: raw mode, width, colours and the command history file."""

from __future__ import annotations

import atexit
import os
import signal
import termios
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from dida.base.file_modes import is_regular_file, private
from dida.console.editing import MAX_HISTORY, MAX_TYPED_CHARACTERS
from dida.console.style import PLAIN, Page, Style
from dida.protocols.security.files import replace_file

KNOWN_WIDTHS = range(20, 10_000)
"""Plausible widths of a terminal, in columns."""


def page_of(output: int, environment: Mapping[str, str]) -> Page:
    """Return the width and colour style for an output file descriptor.

    Only a terminal has either. `NO_COLOR` or a dumb terminal turns the colours off.
    """
    if not os.isatty(output):
        return Page()
    colours = not environment.get("NO_COLOR") and not is_dumb(environment)
    return Page(width_of(output), Style(True) if colours else PLAIN)


def is_dumb(environment: Mapping[str, str]) -> bool:
    """Return True if the terminal cannot move its cursor."""
    return environment.get("TERM", "dumb") == "dumb"


def width_of(output: int) -> int:
    """Return the width of a terminal in columns; 80 if it is unknown."""
    try:
        width = os.get_terminal_size(output).columns
    except OSError:
        width = 0
    return width if width in KNOWN_WIDTHS else 80


class TerminalMode:
    """Switches a terminal to raw mode for line editing, and back. The old modes are also restored at exit."""

    def __init__(self, terminal: int) -> None:
        self._terminal = terminal
        self._found = termios.tcgetattr(terminal)
        self._raw = False

    def raw(self) -> None:
        """Switch the input to raw mode, in which each key, even Ctrl-C, arrives at once and without echo."""
        if self._raw:
            return
        with suppress(termios.error):  # the terminal is gone, or a signal ends the job while it is stopped
            termios.tcdrain(self._terminal)  # a background job stops here, rather than save the modes of the shell
            self._found = termios.tcgetattr(self._terminal)
            mode = termios.tcgetattr(self._terminal)
            mode[0] &= ~(termios.BRKINT | termios.ICRNL | termios.INLCR | termios.IGNCR | termios.ISTRIP | termios.IXON)
            mode[3] &= ~(termios.ECHO | termios.ECHONL | termios.ICANON | termios.ISIG | termios.IEXTEN)
            mode[6][termios.VMIN], mode[6][termios.VTIME] = 1, 0
            termios.tcsetattr(self._terminal, termios.TCSANOW, mode)
            self._raw = True
            atexit.register(self.restore)

    def restore(self) -> None:
        """Leave raw mode, and restore the terminal's earlier settings."""
        if self._raw:
            self._raw = False
            atexit.unregister(self.restore)
            with suppress(termios.error):  # a terminal that is gone needs nothing
                termios.tcsetattr(self._terminal, termios.TCSANOW, self._found)

    def suspend(self, pid: int) -> None:
        """Leave raw mode and suspend the process `pid`, or the whole job if it is 0. Return when it is continued.

        Nothing is suspended if this process ignores SIGTSTP.
        """
        self.restore()
        handler = signal.getsignal(signal.SIGTSTP)
        if handler is not signal.SIG_IGN:
            signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            os.kill(pid, signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, handler)


class HistoryFile:
    """The typed lines of this session and earlier ones, one per line, oldest first.

    If the file cannot be read or written, a message says so once, and the file is not used any more.
    """

    def __init__(self, path: str, say: Callable[[str], None]) -> None:
        self.path = os.path.expanduser(path)
        self._say = say
        self._usable = True

    def lines(self) -> list[str]:
        """Return the most recent lines of the history, and truncate the file to them if it has grown too long."""
        try:
            return self._lines()
        except FileNotFoundError:
            return []
        except OSError as problem:
            self._trouble(problem)
            return []

    def _lines(self) -> list[str]:
        with open(self.path, encoding="utf-8", errors="replace") as file:
            found = [line.rstrip("\n")[:MAX_TYPED_CHARACTERS] for line in file]
        lines = [line for line in found if line.isprintable() and line.strip()][-MAX_HISTORY:]
        if len(found) > 2 * MAX_HISTORY and is_regular_file(self.path):
            replace_file(Path(self.path), "".join(f"{line}\n" for line in lines).encode(), 0o600)
        return lines

    def append(self, line: str) -> None:
        """Append a line, unless it is blank."""
        if self._usable and line.strip():
            try:
                with open(self.path, "a", encoding="utf-8", opener=private) as file:
                    file.write(f"{line}\n")
            except OSError as problem:
                self._trouble(problem)

    def _trouble(self, problem: OSError) -> None:
        self._usable = False
        reason = os.strerror(problem.errno or 0).lower()
        self._say(f"no history is kept in {self.path}: {reason}: name another file with --history")
