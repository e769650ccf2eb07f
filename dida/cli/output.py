"""Prints the output of commands: as text for people, as JSON, as one JSON object per line, or as bare values."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TextIO

import click

from dida.base.text import escape_controls

if TYPE_CHECKING:
    from dida.console.style import Page

FORMS = ("table", "json", "ndjson", "value")
_RAW_CONTROLS = re.compile(r"[\x7f-\x9f]")
"""The control characters that JSON encoders leave as they are."""


def is_terminal(stream: TextIO | None) -> bool:
    """Return True if a standard stream is a terminal. `stream` is None if it is closed."""
    return stream is not None and stream.isatty()


def page() -> Page:
    """Return the width and colour style of standard output. A pipe has neither a width nor colours."""
    from shutil import get_terminal_size  # a command that only prints its help, or a value, needs none of these

    from dida.console.style import Page, Style

    if not is_terminal(sys.stdout):
        return Page()
    return Page(get_terminal_size().columns, Style(not os.environ.get("NO_COLOR")))


def say(text: str) -> None:
    """Print a message on standard output, with any control characters escaped."""
    click.echo(escape_controls(text))


def warn(text: str, prefix: str = "dida: ") -> None:
    """Print a message on standard error, with any control characters escaped."""
    click.echo(prefix + escape_controls(text), err=True)


def report(text: str, error: bool = False) -> None:
    """Print a line of `dida up`, ignoring write errors so that it survives a lost terminal or a full disk."""
    with suppress(OSError):
        warn(text) if error else say(text)


class ConsoleReporter:
    """Prints the messages of the supervisor, which manages this machine's nodes, on stdout and stderr."""

    def say(self, text: str) -> None:
        report(text)

    def warn(self, text: str, prefix: str = "dida: ") -> None:
        with suppress(OSError):
            warn(text, prefix)

    def relay(self, output: str) -> None:
        with suppress(OSError):
            click.echo(output, nl=False)


CONSOLE = ConsoleReporter()


def emit(
    form: str, found: Any, lines: Callable[[Page], Iterable[str]], values: Sequence[str] = (), rows: str = ""
) -> None:
    """Print a command's result in the output format `form`.

    `json` prints `found`, `table` prints the result of `lines`, and `value` prints `values`. `ndjson` prints one object
    per line from the list `found[rows]`, or `found` itself without `rows`.
    """
    from dida.protocols.wire.grammar import encode_object, unstructure

    if form in ("json", "ndjson"):
        for each in found[rows] if rows and form == "ndjson" else [found]:
            text = encode_object(unstructure(each)).decode()
            click.echo(_RAW_CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text).encode())
    else:
        for line in values if form == "value" else lines(page()):
            click.echo(line.encode(errors="surrogateescape"))  # click would strip escape codes from a str


def displayed(value: str) -> str:
    """Return a user's value for standard output: exact in a pipe, with control characters escaped on a terminal."""
    return escape_controls(value) if is_terminal(sys.stdout) else value


def as_table(
    rows: Sequence[Sequence[str]], right: Sequence[int] = (), has_names: bool = False
) -> Callable[[Page], list[str]]:
    """Return a function that renders a table, to pass to `emit` as `lines`.

    The first row is the header. `right` has the indexes of the right-aligned columns. With `has_names`, the first
    column is never cut.
    """
    from dida.console.tables import table

    return lambda page: table(rows, page.width, page.paint, right=right, has_names=has_names)
