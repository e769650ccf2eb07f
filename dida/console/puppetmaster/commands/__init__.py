"""The console's commands. Each is one subclass of `Command` in a module of this package."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Annotated

from attrs import frozen

from dida.console.guide import help_lines
from dida.console.puppetmaster.commands import (
    expectations,
    faults,
    loading,
    monitoring,
    network,
    nodes,
    one_node,
    queries,
    records,
    runs,
)
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.context import Context
from dida.console.syntax import Line
from dida.errors import UserError, shown


def _topic(word: str) -> str:
    return command_class(word).name()


@frozen
class HelpCommand(Command):
    usage = "help [COMMAND]"
    about = "show this list, or more about one command"
    details = (
        "Keys: Tab completes, arrows move and go through the history, Ctrl-R searches it, Ctrl-C drops the line, "
        "Ctrl-D ends."
    )
    examples = ("help", "help client")
    topic: Annotated[str, _topic] = ""

    def at_once(self, context: Context) -> bool:
        return True

    async def execute(self, context: Context, line: Line) -> None:
        page = context.output.page
        context.say(*help_lines(COMMANDS, self.topic, page.width, page.paint))


@frozen
class QuitCommand(Command):
    usage = "quit"
    about = "stop the nodes started here, and end the session"
    examples = ("quit",)
    suggested_for = ("exit",)

    async def execute(self, context: Context, line: Line) -> None:
        """Do nothing: the session ends when it sees this command."""


_MODULES = (nodes, runs, loading, queries, records, monitoring, faults, network, one_node, expectations)
COMMANDS: tuple[type[Command], ...] = tuple(
    kind
    for names in (*map(vars, _MODULES), globals())
    for kind in names.values()
    if isinstance(kind, type) and issubclass(kind, Command) and kind.usage and kind.__module__ == names["__name__"]
)
"""All commands, in the order in which `help` lists them."""
BY_NAME = {name.lower(): kind for kind in COMMANDS for name in (kind.name(), *kind.aliases)}
_IN_SHELL = (
    *("up", "check", "play", "down", "deploy", "signal", "retry", "queue", "schedule", "cas", "workers", "operators"),
    *("drain", "top", "backup", "recover", "restore", "data", "init", "completion", "ca", "token", "shell"),
    *("logs", "stream", "published", "ask", "upgrade", "debug", "failures", "outbox"),
    *("service", "invite", "join", "remove", "leave", "server", "secrets", "tasks"),
)
"""Subcommands of the `dida` program. If the console lacks one, its error points the user to the shell."""


def command_class(name: str) -> type[Command]:
    """Return the class of the command with that name. Raises UserError, which suggests a similar name."""
    if (word := name.lower()) in BY_NAME:
        return BY_NAME[word]
    near = " or ".join(BY_NAME[each].name() for each in _near(word))
    hint = f"did you mean {near}?" if near else "help lists the commands"
    if word in _IN_SHELL:
        hint = f"use dida {word} in a shell"
        if near[:-1] == word or near == word[:-1]:  # one letter from a command of the console
            hint = f"did you mean {near}? If not, {hint}"
    raise UserError(f"unknown command {shown(name)}: {hint}")


def _near(word: str) -> list[str]:
    """Return the names of the commands that the user may have meant by an unknown word."""
    names = [kind.name().lower() for kind in COMMANDS]
    near = [name for name in names if word in BY_NAME[name].suggested_for]
    return near or [name for name in names if name.startswith(word)] or get_close_matches(word, names, n=1)
