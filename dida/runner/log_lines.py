"""Cuts what one step or flow prints into lines with a level, at a limited rate."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable

from dida.protocols.clock import monotonic
from dida.wire.logs import GAP

MAX_LINE = 4000
"""The most bytes of a line. A longer one is wrapped."""
BURST, PER_SECOND = 5000, 1000
"""The lines of one step at once, and in the long run. Further ones are counted."""

_EMIT = logging.StreamHandler.emit.__code__


def level_of_write(default: str) -> str:
    """Return the level of the record if a handler of `logging` has called the caller, a stream's `write`."""
    frame = sys._getframe(1).f_back
    return str(frame.f_locals["record"].levelname) if frame and frame.f_code is _EMIT else default


class LineCutter:
    """Calls `take` with the level and the text of each line."""

    def __init__(self, take: Callable[[str, str], object]) -> None:
        self._take = take
        self._rest = b""
        self._level = ""
        self._allowance = float(BURST)
        self._counted = 0.0
        self._skipped = 0

    def write(self, data: bytes, level: str) -> None:
        """Take any piece of output."""
        if self._rest and level != self._level:
            self._line(self._rest)
            self._rest = b""
        *lines, rest = (self._rest + data).split(b"\n")
        whole = len(rest) - len(rest) % MAX_LINE
        self._rest, self._level = rest[whole:], level
        for line in (*lines, rest[:whole]) if whole else lines:
            for start in range(0, len(line) or 1, MAX_LINE):
                self._line(line[start : start + MAX_LINE])

    def _line(self, line: bytes) -> None:
        now = monotonic()
        self._allowance, self._counted = min(BURST, self._allowance + (now - self._counted) * PER_SECOND), now
        if self._allowance < (PER_SECOND / 10 if self._skipped else 1):
            self._skipped += 1
            return
        self._report_gap()
        self._allowance -= 1
        self._take(self._level, line.decode(errors="replace"))

    def _report_gap(self) -> None:
        skipped, self._skipped = self._skipped, 0
        if skipped:
            self._take(GAP, f"{skipped:,} lines came faster than {PER_SECOND:,} a second, and were dropped")

    def end(self) -> None:
        """Pass on an unfinished line."""
        rest, self._rest = self._rest, b""
        if rest:
            self._line(rest)
        self._report_gap()
