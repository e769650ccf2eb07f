"""Escapes control characters in a debugged step's output.

A step that prints its input could otherwise send escape sequences to the developer's terminal.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from traceback import walk_stack
from typing import Any, TextIO, cast

from dida.base.text import escape_controls

DEBUGGER_MODULES = ("bdb", "pdb")
"""The modules of Python's debugger.

Output is not escaped while one of them is on the stack, since debuggers use colours and move the cursor.
"""


class _EscapingStream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        modules = (frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe()))
        if not isinstance(text, str) or any(module in DEBUGGER_MODULES for module in modules):
            return self._stream.write(text)  # click probes with bytes, and expects the stream's TypeError
        self._stream.write(escape_controls(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)


def _escaping(stream: TextIO) -> TextIO:
    return cast("TextIO", _EscapingStream(stream)) if stream.isatty() else stream


@contextmanager
def escaped_output() -> Iterator[None]:
    """Escape the control characters on those standard streams that are terminals."""
    with redirect_stdout(_escaping(sys.stdout)), redirect_stderr(_escaping(sys.stderr)):
        yield
