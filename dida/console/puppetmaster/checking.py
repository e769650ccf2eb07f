"""Implements `--check`, which finds the errors in a script before anything is started."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from dida.base.addresses import HERE
from dida.console.puppetmaster.commands.base import command_of
from dida.console.puppetmaster.node_spec import NodeSpec
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line
from dida.errors import UserError


def check(
    lines: Iterable[Line],
    folders: Sequence[str],
    machines: Iterable[str],
    operators: Collection[str] | None = None,
    there: Iterable[NodeSpec] = (),
    allows_cuts: bool = True,
) -> list[tuple[Line, str]]:
    """Return the lines that cannot succeed, each with the reason.

    `machines` are the other hosts that have a process manager (PCS). `operators` are the workers' operators, if known.
    `there` are the nodes that are already running.
    """
    ran = {command.id: command for command in there}
    state = ScriptState(folders, {HERE, *machines}, operators, there={**ran}, ran={**ran}, allows_cuts=allows_cuts)
    wrong = []
    for line in lines:
        try:
            command_of(line).check(state)
        except UserError as problem:
            wrong.append((line, str(problem)))
    return wrong
