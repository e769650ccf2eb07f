"""Follows a line that is redrawn with carriage returns, such as a progress bar, and picks the states to show."""

from __future__ import annotations

import codecs

MIN_INTERVAL_SECONDS = 2.0
"""The time until the first state is shown."""
INTERVAL_GROWTH = 1.1
"""The factor by which each shown state lengthens that time, so that the bars of a whole day take about 90 lines."""
CURSOR_UP = b"\x1b[A"


class RedrawnLine:
    """The unfinished line of one stream, from its first carriage return on.

    A line that ends soon and is short stays whole. Any other is reduced to its latest state.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._text = b""
        self._is_reduced = False
        self._shown = b""
        self._interval = MIN_INTERVAL_SECONDS
        self._due = 0.0
        self._rows_up = 0
        """By how many rows the cursor has gone up since the line was last redrawn below."""
        self._ends_in_text = False
        """True if the last write was ordinary text, and neither a redraw nor a move."""

    @property
    def is_open(self) -> bool:
        """True between a line's first carriage return and its end."""
        return bool(self._text)

    @property
    def is_overlong(self) -> bool:
        """True if the text after the last carriage return exceeds a line, and so is not a state of a bar."""
        return len(self._text) - self._text.rfind(b"\r") > self._max_bytes

    def takes_move(self, data: bytes) -> bool:
        """Return True if a write only moves the cursor between bars that stand below each other.

        Such bars count as one line. A line break is a move only if it undoes an earlier move up, and ends no text.
        """
        if data and not data.replace(CURSOR_UP, b""):
            self._rows_up = data.count(CURSOR_UP)
            self._is_reduced = True
            self._ends_in_text = False
            return True
        if data == b"\n" * self._rows_up and not self._ends_in_text:
            self._rows_up = 0
            return True
        return False

    def add(self, data: bytes, now: float) -> bytes:
        """Take output without a line break. Return the state to show, or nothing if none is due."""
        if not self._text:
            self._due = now + self._interval
        is_due = now >= self._due and b"\r" in data
        self._is_reduced |= is_due or len(self._text) >= self._max_bytes
        self._text += data
        self._ends_in_text = not data.startswith(b"\r")
        if not self._is_reduced:
            return b""

        state, rest = _split_latest(self._text)
        self._text = b"\r" + state + rest
        state = whole_characters(state)
        if not is_due or state == self._shown:
            return b""
        self._shown = state
        self._interval *= INTERVAL_GROWTH
        self._due = now + self._interval
        return state

    def end(self, data: bytes) -> bytes:
        """Take the last bytes of the line, and return it."""
        line = self._text + data
        if self._is_reduced:
            line, _ = _split_latest(line)
        self._text = self._shown = b""
        self._is_reduced = False
        self._rows_up = 0
        return line


def _split_latest(text: bytes) -> tuple[bytes, bytes]:
    """Return the last state that is not blank, and the unfinished blank one after it, with its carriage return."""
    states = text.split(b"\r")
    if states[-1].strip():
        return states[-1], b""
    return next((each for each in reversed(states) if each.strip()), b""), b"\r" + states[-1]


def whole_characters(data: bytes) -> bytes:
    """Return the data without an incomplete UTF-8 character at its end."""
    tail = data[-3:]
    _, used = codecs.utf_8_decode(tail, "replace", False)
    return data[: len(data) - len(tail) + used]
