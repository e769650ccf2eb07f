"""An application's `env-file`, which is read as python-dotenv reads it.

Many projects give the same file to Docker Compose, whose rules differ in some places. Source:
https://docs.docker.com/compose/how-tos/environment-variables/variable-interpolation/#env-file-syntax
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from io import StringIO
from pathlib import Path

from dotenv.main import resolve_variables
from dotenv.parser import Binding, parse_stream

from dida.base.text import decode_text
from dida.errors import UserError
from dida.protocols.wire.app import APP

_ASSIGNMENT = re.compile(r"\s*(?:export\s+)?(?P<key>'?(?P<name>[\w.-]*)[^=]*?)\s*(?:=(?P<value>.*))?", re.DOTALL)
_QUOTED = re.compile(r"""\s*(["'])((?:\\.|[^\\])*?)\1""", re.DOTALL)
_COMMON_REFERENCE = re.compile(r"\$\{[A-Za-z_]\w*(?::-[^$}]*)?\}", re.ASCII)
"""Matches the variable references that both python-dotenv and Docker Compose expand."""


class EnvFile:
    """A parsed `env-file`. The constructor raises UserError if the file is unreadable or malformed."""

    def __init__(self, directory: str, name: str) -> None:
        self.exists = True
        """False if the file is missing.

        A missing file is not an error, since in production the variables often come from the environment.
        """
        self._name = name
        path = Path(directory, os.path.expanduser(name))
        try:
            text = decode_text(path.read_bytes(), name)
        except FileNotFoundError:
            self.exists = False
            text = ""
        except OSError as problem:
            raise UserError(f"{APP} env-file: cannot read {path}: {problem.strerror}") from None
        self._lines = list(parse_stream(StringIO(text, newline=None)))
        for line in self._lines:
            if line.error or "\0" in line.original.string or "=" in (line.key or ""):
                raise UserError(f"{self._place(line)}: cannot be parsed: write NAME=value, and close any quotes")

    def variables(self) -> dict[str, str]:
        """Return its variables, with their references expanded. They reach a process as UTF-8 under any locale."""
        pairs = (
            (os.fsdecode(line.key.encode()), line.value and os.fsdecode(line.value.encode()))
            for line in self._lines
            if line.key
        )
        values = resolve_variables(pairs, override=False)
        return {name: value for name, value in values.items() if value is not None}

    def differences(self) -> Iterator[str]:
        """Yield a warning for each line that Docker Compose reads differently. The warnings never include a value."""
        earlier: dict[str, str | None] = {}
        for line in self._lines:
            parts = _ASSIGNMENT.fullmatch(line.original.string)
            if not (line.key and parts):
                continue
            if re.fullmatch(r"[\w.\[\]-]+", line.key) and not parts["key"].startswith("'"):
                difference = _difference("" if line.value is None else parts["value"], {**earlier, **os.environ})
            else:
                difference = "reads this name differently: write NAME=value"
            if difference:
                yield f"{self._place(line)} ({parts['name']}): Docker Compose {difference}"
            earlier[line.key] = line.value

    def _place(self, line: Binding) -> str:
        text = line.original.string
        blank_lines = text[: len(text) - len(text.lstrip())].count("\n")
        return f"{self._name} line {line.original.line + blank_lines}"


def _difference(written: str, known: Mapping[str, str | None]) -> str:
    """Return what Compose does differently with the text after a `=`; empty if it reads the same."""
    quoted = _QUOTED.match(written)
    if quoted is None:
        value = re.split(r"\s#", written)[0]
        if value != written and (not value.strip() or not written.startswith(" ", len(value))):
            return "takes this comment for a part of the value: move it to a line of its own"
        return _difference_in_references(value, known)
    quote, value = quoted.groups()
    escapes = set(re.findall(r"\\(.)", value))
    if quote == "'":
        if re.search(r"\$\{[^}:]*(?::-[^}]*)?\}", value):
            return "keeps ${...} in single quotes, but DIDA expands it: set this variable in the environment"
        return "keeps both of two backslashes in single quotes: use double quotes" if "\\" in escapes else ""
    if escapes & set("$'0"):
        return "reads a backslash before $, ' or 0 differently: remove it, or use single quotes"
    return _difference_in_references(value, known)


def _difference_in_references(value: str, known: Mapping[str, str | None]) -> str:
    if re.search(r"\$[${A-Za-z_]", _COMMON_REFERENCE.sub(" ", value)):
        advice = "write ${NAME} or ${NAME:-default}, or use single quotes for a literal $"
        return f"interprets a $ here, and DIDA does not do the same: {advice}"
    if any(known.get(name) == "" for name in re.findall(r"\$\{(\w+):-[^}]", value)):
        return "uses the default for an empty variable, but DIDA only for an unset one: unset that variable"
    return ""
