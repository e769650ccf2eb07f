"""Helpers for terminal output: colours, and measuring, padding, truncating and wrapping text.

wcwidth wraps all text, and measures text that is not ASCII. It is imported on first use, as few processes need it.
"""

from __future__ import annotations

import re

from msgspec import Struct

from dida.base.text import escape_controls

GOOD, BAD, ODD = "32", "31", "33"
"""The ANSI colour codes for success, failure, and something that needs attention."""
STRONG, FAINT = "1", "2"
_COLOUR = re.compile(rf"(\x1b\[(?:0|{GOOD}|{BAD}|{ODD}|{STRONG}|{FAINT})m)")


class Style(Struct, frozen=True):
    """Colours a text, on a terminal with colours."""

    colours: bool = False

    def __call__(self, tone: str, text: str) -> str:
        return f"\x1b[{tone}m{text}\x1b[0m" if self.colours and tone and text else text

    def word(self, tone: str, line: str) -> str:
        """Return the line with its first word coloured."""
        word, blank, rest = line.partition(" ")
        return self(tone, word) + blank + rest

    def escaped(self, line: str) -> str:
        """Return the line with control characters escaped, except tabs, newlines and this style's own colour codes."""
        parts = _COLOUR.split(line) if self.colours else [line]
        return "".join(part if place % 2 else escape_controls(part) for place, part in enumerate(parts))


PLAIN = Style()
"""The style for output without colours."""


class Page(Struct):
    """The width and colour style of the console's output.

    Only a terminal has a width or colours, and its width may change.
    """

    width: int | None = None
    paint: Style = PLAIN


def columns(text: str) -> int:
    """Return how many columns of a terminal the text takes; an emoji of several characters takes two."""
    if text.isascii():
        return len(text)
    from wcwidth import width

    return width(text)


def graphemes(text: str) -> list[tuple[str, int]]:
    """Split a text into the characters that a terminal shows, each with its width in columns.

    An emoji of several code points is one character.
    """
    if text.isascii():
        return [(char, 1) for char in text]
    from wcwidth import iter_graphemes, width

    return [(each, width(each)) for each in iter_graphemes(text)]


def padded(text: str, width: int, right: bool = False) -> str:
    """Pad a text with spaces to `width` columns. With `right`, it is aligned to the right."""
    blanks = " " * (width - columns(text))
    return blanks + text if right else text + blanks


def cut(text: str, width: int | None) -> str:
    """Truncate a text to `width` columns, ending it with an ellipsis. None means no limit."""
    if width is None or columns(text) <= width:
        return text
    room = max(0, width - 1)
    if text.isascii():
        return text[:room] + "…"
    from wcwidth import clip

    return clip(text, 0, room).rstrip() + "…"


def wrapped(text: str, width: int, first: str = "", other: str = "") -> list[str]:
    """Wrap a text to `width` columns. `first` prefixes the first line, and `other` the rest.

    Each run of whitespace becomes one space. The first line may be too long if `first` is wider than `other`.
    """
    from wcwidth import wrap

    lines = wrap(" ".join(text.split()), max(1, width - columns(other)), break_on_hyphens=False)
    return [(other if place else first) + line for place, line in enumerate(lines)]


def bar(done: int, size: int, width: int) -> str:
    """Return a progress bar of at most `width` columns."""
    halves = 2 * width * min(done, size) // max(1, size)
    return "━" * (halves // 2) + "╸" * (halves % 2)
