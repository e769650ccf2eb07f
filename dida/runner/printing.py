"""What operators print: it is kept with the step and logged by the worker, within limits.

`Printed` is what one step prints to standard output or standard error, from any thread; MAX_PRINTED bytes of it are
kept, the rest is counted. `Streams` replaces `sys.stdout` and `sys.stderr` in a worker and assigns what is printed to
its step by the context, which the threads and coroutines of a step share.
"""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar, Token
from typing import Any

from twisted.logger import Logger

from dida.protocols.clock import time_of_day
from dida.runner.code import packages
from dida.runner.log_lines import LineCutter, level_of_write
from dida.runner.single import log_all
from dida.wire.flows import Turn
from dida.wire.logs import STDERR, STDOUT, LogLine

MAX_PRINTED = 64 * 1024
"""The most bytes that are kept of what a step prints."""
MAX_LOGGED = 1000
"""The most characters of a line in the log."""
LINES_A_SECOND = 200
"""Log lines of operators per second and worker; also the largest burst."""

_log = Logger()
_step: ContextVar[Printed | None] = ContextVar("step", default=None)


class Printed:
    """What one step has printed."""

    def __init__(
        self, log: Callable[[str], None] = lambda line: None, on_line: Callable[[str, str], object] | None = None
    ) -> None:
        """`on_line` gets the level and the text of each line, beyond MAX_PRINTED too."""
        self.on_line = on_line or (lambda level, text: None)
        self._lines = on_line and LineCutter(on_line)
        self._log = log
        self._kept = bytearray()
        self._logged = 0
        """The part of the kept text that was logged."""
        self._more = 0

    def write(self, data: bytes, level: str = STDOUT) -> None:
        """Take a piece of output."""
        if self._lines:
            self._lines.write(data, level)
        self.keep(data)

    def keep(self, data: bytes) -> None:
        """Append to the kept text; log whole lines."""
        room = MAX_PRINTED - len(self._kept)
        self._kept += data[:room]
        self._more += max(0, len(data) - room)
        end = self._kept.rfind(b"\n", self._logged) + 1
        if end:
            self._log_until(end)

    def skip(self, count: int) -> None:
        """Note that so many bytes were left out elsewhere."""
        self._more += count

    def end(self) -> str:
        """Return all of it when the step has ended; log the last line, too."""
        if not self._kept:
            return ""
        if self._lines:
            self._lines.end()
        self._log_until(len(self._kept))
        return self.text

    @property
    def text(self) -> str:
        """What was printed so far."""
        text = bytes(self._kept).decode(errors="replace")
        return f"{text}… {self._more:,} bytes more" if self._more else text

    @property
    def empty(self) -> bool:
        """True if nothing was printed that `take` would return."""
        return not self._kept

    def take(self) -> str:
        """Return what was printed since the last time, and forget it."""
        text = self.text
        self._kept, self._logged, self._more = bytearray(), 0, 0
        return text

    def _log_until(self, end: int) -> None:
        begin, self._logged = self._logged, end
        for line in bytes(self._kept[begin:end]).decode(errors="replace").splitlines():
            self._log(line[:MAX_LOGGED])

    def enter(self) -> Token[Printed | None]:
        """Assign what is printed in this context from now on to the step."""
        return _step.set(self)

    def leave(self, token: Token[Printed | None]) -> None:
        """Stop assigning it."""
        _step.reset(token)


class FlowPrinted(Printed):
    """What a flow prints while it is not replaying, until the end of its turn."""

    def __init__(self, is_replaying: Callable[[], bool]) -> None:
        self._is_replaying = is_replaying
        self._taken: list[tuple[float, str, str]] = []
        self._cutter = LineCutter(lambda level, text: self._taken.append((time_of_day(), level, text)))

    def write(self, data: bytes, level: str = STDOUT) -> None:
        if not self._is_replaying():
            self._cutter.write(data, level)

    def take_lines(self) -> list[tuple[float, str, str]]:
        """Return the time, level and text of each line since the last call."""
        self._cutter.end()
        lines, self._taken = self._taken, []
        return lines


class LogOfSteps:
    """The log lines of all steps of a worker: a limited rate, the others are counted."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._second = 0
        self._lines = 0
        self.keep: Callable[[str, LogLine], object] = lambda root, line: None
        """Keeps a line for `dida logs`. Any thread may call it."""

    def of(self, run: str, operator: str, position: int, root: str = "") -> Printed:
        """Return a new object for what a step prints. `root` is its outermost run, if that is another one."""

        def keep(level: str, text: str) -> None:
            self.keep(root or run, LogLine(time_of_day(), level, text, run, operator, position))

        def log(line: str) -> None:
            if self._has_room():
                text = "run {run}: {operator} at position {position} printed: {line}"
                _log.info(text, run=run, operator=operator, position=position, line=line)

        return Printed(log, keep)

    def of_flow(self, turn: Turn, lines: Iterable[Sequence[Any]]) -> None:
        """Log and keep what a flow has printed in a turn: the time, level and text of each line."""
        for time, level, text in lines:
            self.keep(turn.root or turn.run, LogLine(time, level, text, turn.run, turn.flow))
            if self._has_room():
                _log.info("run {run}: {flow} printed: {line}", run=turn.run, flow=turn.flow, line=text[:MAX_LOGGED])

    def of_runner(self, name: str, lines: list[bytes]) -> None:
        """Log the lines that a runner has printed outside of any step."""
        for number, line in enumerate(lines, 1):
            if not self._has_room():
                self._lines += len(lines) - number
                return
            _log.info("{name}: {line}", name=name, line=line[:MAX_LOGGED].decode(errors="replace"))

    def _has_room(self) -> bool:
        second = int(self._seconds())
        if second != self._second:
            left_out, self._second, self._lines = self._lines - LINES_A_SECOND, second, 0
            if left_out > 0:
                _log.warn("{lines} more lines that operators printed are not in this log", lines=left_out)
        self._lines += 1
        return self._lines <= LINES_A_SECOND


class Streams:
    """Standard output and error of a worker's process, and the level from which `logging` prints: INFO.

    What is printed outside of a step goes where it went before.
    """

    def __init__(self) -> None:
        self._before: tuple[Any, Any] | None = None

    def start(self, shared: bool = False) -> None:
        """Replace the streams. In a process that is `shared` with other programs, only operators' loggers change."""
        self._before = sys.stdout, sys.stderr
        sys.stdout, sys.stderr = _Stream(sys.stdout, 1), _Stream(sys.stderr, 2)
        if shared:
            logger = logging.getLogger(packages.ROOT)  # the parent of each operator file's `getLogger(__name__)`
            logger.setLevel(logging.INFO)
            logger.addHandler(_LastResort())
        else:
            log_all()

    def stop(self) -> None:
        """Restore the streams."""
        if self._before is not None and isinstance(sys.stdout, _Stream) and isinstance(sys.stderr, _Stream):
            sys.stdout, sys.stderr = self._before


def unbuffer_streams() -> None:
    """Unbuffer the streams that users' code has put in place of ours, so that each step keeps what it prints."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            with suppress(ValueError, OSError):  # it is closed
                stream.reconfigure(write_through=True)


class _LastResort(logging.Handler):
    """Prints what no other handler takes, like `logging.lastResort` but at any level."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return
            logger = logger.parent
        if logging.lastResort is not None:
            logging.lastResort.handle(record)


class _Stream(io.TextIOBase):
    """`sys.stdout` or `sys.stderr`. Its descriptor is that of the process, whose output is the worker's."""

    encoding = "utf-8"
    errors = "backslashreplace"
    mode = "w"
    line_buffering = write_through = True

    def __init__(self, behind: Any, number: int) -> None:
        self.buffer = _Bytes(self, getattr(behind, "buffer", None))
        self._behind = behind
        self._number = number
        self.level = STDOUT if number == 1 else STDERR
        self.name = "<stdout>" if number == 1 else "<stderr>"

    def write(self, text: str) -> int:
        if not isinstance(text, str):
            raise TypeError(f"write() argument must be str, not {type(text).__name__}")
        step = _step.get()
        if step is None:
            self._behind.write(text)
        else:
            step.write(text.encode(errors="backslashreplace"), level_of_write(self.level))
        return len(text)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._number

    def isatty(self) -> bool:
        return _step.get() is None and bool(self._behind.isatty())

    def flush(self) -> None:
        if _step.get() is None:  # a step's text is not buffered
            self._behind.flush()

    def close(self) -> None:
        """Do nothing: all steps share the stream."""

    def detach(self) -> Any:
        """Return the buffer. Unlike a text file, the stream stays usable."""
        return self.buffer

    def reconfigure(self, **options: object) -> None:
        """Ignore the changes, as a text file would accept them."""


class _Bytes(io.BufferedIOBase):
    """Its `buffer`."""

    def __init__(self, text: _Stream, behind: Any) -> None:
        self._text = text
        self._behind = behind

    def write(self, data: Any) -> int:
        taken = bytes(data)
        step = _step.get()
        if step is not None:
            step.write(taken, self._text.level)
        elif self._behind is not None:
            self._behind.write(taken)
        else:
            self._text.write(taken.decode(errors="backslashreplace"))
        return len(taken)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._text.fileno()

    def flush(self) -> None:
        self._text.flush()

    def close(self) -> None:
        """Do nothing: all steps share the stream."""
