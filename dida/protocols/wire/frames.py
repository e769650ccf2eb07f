"""Finds the application's frames in the text of a traceback, which is all that a stored run has.

Files outside the standard library, DIDA and the installed packages belong to the application. An application may be
installed itself, so the package that defines the operator counts too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dida.base.adapters import ADAPTERS

_FRAME = re.compile(r'(?: +\| )?  File "([^"]+)", line \d+, in (\S+)')
_INSTALLED = re.compile(r".*/(?:site|dist)-packages/(.+)")
_ADAPTED = [adapter.package.rpartition(".")[2] for adapter in ADAPTERS]
_PACKAGES = "base|blobs|client|functions|protocols|pydantic_ai|scheduler/executions|sql|testing|worker"
_FORMER_PACKAGES = "chains|engines|flows|runner|scheduler/runs|wire"
"""DIDA's former package names. Stored tracebacks contain them, and the ids of their failure causes must not change."""
_OWN = "|".join((*_ADAPTED, _PACKAGES, _FORMER_PACKAGES))
_PLATFORM = re.compile(rf"^<|/lib(64)?/python3[.\dt]*/|/Lib/|/dida/({_OWN})/")
"""Matches the paths of generated code, the standard library, and DIDA when it runs from a checkout."""
_WRAPPERS = {
    *_ADAPTED,
    "asgiref",
    "ddtrace",
    "dida",
    "django_tasks",
    "newrelic",
    "opentelemetry",
    "sentry_sdk",
    "twisted",
}
"""The packages whose frames may come before the operator's own."""
_CHAINED = ("the following exception:", "another exception occurred:")


class Frame(NamedTuple):
    """One call in a traceback. `line` is the index of its `File` line in the text, split at line feeds."""

    line: int
    path: str
    function: str

    @property
    def installed_path(self) -> str:
        """The path below site-packages, or an empty string if the file is elsewhere."""
        found = _INSTALLED.match(self.path)
        return found[1] if found else ""

    @property
    def package(self) -> str:
        """The top-level installed package or module, or an empty string if the file is not installed."""
        return self.installed_path.partition("/")[0].removesuffix(".py")


def _frames(traceback: str) -> Iterator[Frame]:
    """Yield all frames, except those that an exception's message quotes."""
    has_frames = in_message = False
    for number, line in enumerate(traceback.split("\n")):
        if line.endswith(_CHAINED) or " characters more … " in line:
            has_frames = in_message = False
        elif has_frames and line[:1].strip():
            in_message = True
        elif not in_message and (found := _FRAME.fullmatch(line)):
            has_frames = True
            yield Frame(number, found[1].replace("\\", "/"), found[2])


def _own_package(frames: Sequence[Frame], operator: str) -> str:
    """Return the installed package that defines the operator, or nothing if it is not installed."""
    *modules, function = operator.split(".")
    named = [frame for frame in frames if frame.function == function and frame.package not in _WRAPPERS]
    if named:
        return named[0].package
    if modules and any(frame.package == modules[0] for frame in frames):
        return modules[0]
    return next((frame.package for frame in frames if frame.package not in _WRAPPERS), "")


def application_frames(traceback: str, operator: str = "") -> list[Frame]:
    """Return the frames of the application's own code, in the order of the text."""
    frames = [frame for frame in _frames(traceback) if frame.package or not _PLATFORM.search(frame.path)]
    own = _own_package(frames, operator)
    return [frame for frame in frames if frame.package in ("", own)]
