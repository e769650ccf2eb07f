"""What each command of the console does: one class per command, with `check` and `run` side by side.

`check` predicts, without a system, whether a command can succeed after the commands before it; `run` executes it. The
commands as values, and their parsers, are in `dida.console.commands`.
"""

from __future__ import annotations

from typing import Any, get_args

from dida.console.commands import Command
from dida.console.script import Line
from dida.puppetmaster.commands import expectations, nodes, others, queries, records, runs
from dida.puppetmaster.commands.base import Action, Invalid

ACTIONS: dict[type[Command], type[Action[Any]]] = {
    command: action
    for module in (expectations, nodes, others, queries, records, runs)
    for action in vars(module).values()
    if isinstance(action, type) and issubclass(action, Action)
    for declared in get_args(vars(action)["__orig_bases__"][0])
    for command in get_args(declared) or (declared,)
    if isinstance(command, type)
}
"""Each action under the commands that its class declares, as in `class Stop(Action[StopCommand])`."""


def action_of(line: Line) -> Action[Any]:
    """Return what a line does."""
    if line.command is None:
        return Invalid(line, Command())
    return ACTIONS[type(line.command)](line, line.command)
