"""The messages of `task.map` for its user: about failed items, runs left unfinished, and relative paths."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Sequence
from inspect import unwrap
from pathlib import Path, PurePath
from typing import Any

from dida.base.arguments import arguments_in, shortened
from dida.base.masking import MASK, looks_secret, masked
from dida.blobs.references import value_reference
from dida.client.outcomes import RunFailed
from dida.client.results import RunStatus
from dida.functions.warnings import log_warning
from dida.machine.project.locate import project_near
from dida.protocols.wire.runs import MAP_TAG

MAX_SHOWN_ARGUMENT_CHARACTERS = 200
"""The maximum number of characters of an item's arguments that its error message shows."""


def name_item(problem: RunFailed, number: int, map_name: str, advice: str) -> None:
    """Prefix an error's message with the number and arguments of the item that has failed.

    The arguments are left out if they are sensitive, or if the input is in the blob store. `advice` is given if the
    item failed in an earlier start of the map.
    """
    status = RunStatus(problem.outcome.members)
    parts = [f"item {number} of {map_name}"]
    if not status.sensitive and (arguments := _arguments(status)):
        parts.append(map_name.rpartition(".")[0] + arguments)
    if advice:
        parts.append(f"failed in an earlier start ({advice})")
    problem.args = (f"{', '.join(parts)}: {problem}",)


def _arguments(status: RunStatus) -> str:
    input, form = status.input or "", (status.input_form or [""])[0]
    if value_reference(input):
        return ""
    if looks_secret(form.partition(":")[2]):  # the only parameter, whose name the call does not show
        return f"({MASK})"
    return shortened(masked(arguments_in(input, form)), MAX_SHOWN_ARGUMENT_CHARACTERS)


def log_open_runs(map_name: str, count: int, tag: str | None) -> None:
    """Warn that a map was abandoned while `count` of its runs were unfinished, as far as it knows.

    If `tag` is given, it selects the map's runs, and the warning shows how to cancel them.
    """
    runs, them = f"{count:,} runs were open, which go on", "them"
    if count == 1:
        runs, them = "1 run was open, which goes on", "it"
    advice = f"dida runs --state running lists {them}"
    if tag is not None:
        advice = f"dida cancel --tag {shlex.quote(f'{MAP_TAG}={tag}')} stops {them}"
    log_warning(f"{map_name} was left while {runs}: {advice}")


def log_no_spool(map_name: str, problem: OSError) -> None:
    """Say that a map cannot move its unread results out of memory."""
    log_warning(
        f"{map_name} cannot keep its unread results in temporary files ({problem}),"
        " so a slow item may hold up the later ones: set TMPDIR to a directory with more room"
    )


class RelativePaths:
    """Warns once if an argument is a relative `Path` that the workers would resolve differently.

    Workers run in the project's directory.
    """

    def __init__(self, map_name: str, function: Callable[..., Any]) -> None:
        self._map_name = map_name
        self._function = function
        self._has_seen_one = False

    def check(self, args: Sequence[Any]) -> None:
        """Check an item's arguments, and the first element of each list among them, for a relative path."""
        if self._has_seen_one:
            return
        for argument in args:
            value = argument[0] if type(argument) in (list, tuple) and argument else argument
            if isinstance(value, PurePath) and not value.is_absolute():
                self._has_seen_one = True
                self._warn_if_elsewhere()
                return

    def _warn_if_elsewhere(self) -> None:
        code = getattr(unwrap(self._function), "__code__", None)
        try:
            project = project_near(os.path.dirname(code.co_filename) if code else "")
            here = Path.cwd()
        except OSError:  # the working directory is gone
            return
        if project is not None and project != here:
            log_warning(
                f"{self._map_name} has got a relative Path, which the workers look up in {project},"
                f" not in {here}: pass path.resolve() if you mean a file here"
            )
