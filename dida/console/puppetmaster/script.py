"""Parses console scripts and typed input, which have one command on each line.

`dida.console.words` splits a line into words. A byte-order mark, CRLF, blank lines, a missing final newline and
comments (`#` at the start of a line, or between blanks) are all accepted. The files that commands name are parsed by
`dida.console.data_files` and `dida.console.application`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import takewhile

from dida.base.text import MAX_FILE_BYTES
from dida.console.data_files import decoded_lines
from dida.console.puppetmaster.commands import BY_NAME, command_class
from dida.console.puppetmaster.commands.base import Command, command_of
from dida.console.puppetmaster.commands.nodes import NodeCommand, SchedulerCommand
from dida.console.syntax import SCRIPT, Line, Syntax
from dida.console.words import Word, words_of
from dida.errors import UserError


def parse_command(text: str) -> Command | None:
    """Return the command on a line, or None for a blank line or a comment. Raises UserError if it is invalid."""
    return _parsed(_words(text))


def _words(text: str) -> list[Word]:
    words = words_of(text)
    return BY_NAME.get(words[0].text.lower(), Syntax).split(text) if words else words


def _parsed(words: Sequence[Word]) -> Command | None:
    if not words:
        return None
    if words[-1].problem:
        raise UserError(words[-1].problem)
    name, *given = [word.text for word in words]
    return command_class(name).parse(name, given)


def parse_line(text: str, number: int = 0, file: str = SCRIPT) -> Line | None:
    """Return a `Line` with the parsed command or its syntax error, or None for a blank line or a comment."""
    words = _words(text)
    written = " ".join(word.written for word in words)
    try:
        command = _parsed(words)
    except UserError as problem:
        return Line(number, written, None, str(problem), file)
    return None if command is None else Line(number, written, command, file=file)


def parse_script(data: bytes, file: str = SCRIPT) -> tuple[Line, ...]:
    """Return the lines of a script that are neither blank nor comments, valid or not."""
    if len(data) > MAX_FILE_BYTES:
        raise UserError(f"{file} is longer than {MAX_FILE_BYTES} bytes: split it")
    lines = (parse_line(text, number, file) for number, text in decoded_lines(data, file))
    return tuple(line for line in lines if line is not None)


def first_members(lines: Iterable[Line]) -> tuple[NodeCommand, ...]:
    """Return the commands that start a script's initial nodes, which are those in its `leading_block`."""
    return tuple(line.command for line in leading_block(lines) if isinstance(line.command, NodeCommand))


def leading_block(lines: Iterable[Line]) -> list[Line]:
    """Return a script's opening lines, up to the first valid command that does not set `may_lead`.

    The commands that set it are those that add a node, and `debug`, `monitor` and `unmonitor`.
    """
    return list(takewhile(lambda line: line.command is None or command_of(line).may_lead, lines))


def in_order(lines: Sequence[Line]) -> tuple[Line, ...]:
    """Return a script's lines in the order in which they are executed.

    If the first `scheduler` line comes after the first command that starts a run, it is moved before that command.
    """
    first = next((at for at, line in enumerate(lines) if command_of(line).starts_runs), len(lines))
    late = next((at for at, line in enumerate(lines) if isinstance(line.command, SchedulerCommand)), 0)
    if late < first or first == len(lines):
        return tuple(lines)
    return (*lines[:first], lines[late], *lines[first:late], *lines[late + 1 :])
