"""The base class of the console's commands."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, ClassVar

from attrs import frozen

from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.files import usable_files
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line, Syntax
from dida.errors import UserError

Execution = Callable[[], Coroutine[Any, Any, None]]


@frozen
class Command(Syntax):
    """The base class of a console command, which defines its syntax, help, completion and behaviour.

    The command's line fails if `prepare` raises UserError, or if the execution raises DidaError. A command that sets
    `holds` is an exception: errors of its execution are not caught.
    """

    requires: ClassVar[tuple[str, ...]] = ()
    """The node roles that must be running for this command. Only `check` uses it."""
    holds: ClassVar[bool] = False
    """True if all later commands wait until this one has finished, even commands that start nodes."""
    holds_starts: ClassVar[bool] = False
    """True if later commands wait for this one, even commands that start nodes.

    It differs from `holds` in that this command is queued normally. So it may first wait for earlier nodes to be ready.
    """
    starts_runs: ClassVar[bool] = False
    may_lead: ClassVar[bool] = False
    """True if the command may appear in a script's opening block, which starts the initial nodes.

    The nodes of that block know each other from the start.
    """

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        """Return the tab completions for an argument. `place` is its placeholder in `usage`, such as `ID`."""
        if place == "ID":
            return [node.id for node in context.cluster.nodes.named() if node.there]
        return usable_files(place, prefix, context.folders)

    def at_once(self, context: Context) -> bool:
        """Return True if the command runs immediately, without waiting for earlier commands."""
        return False

    def needs_nodes(self, context: Context) -> bool:
        """Return True if the command waits until all nodes that were named before it are ready."""
        return True

    def check(self, state: ScriptState) -> None:
        """Apply the command to a script's predicted state, without a system. Raises UserError if it would fail."""
        state.need(*self.requires)

    def prepare(self, context: Context, line: Line) -> Execution:
        """Return the function that will execute the command.

        Override this for work that must not wait for earlier commands, such as reading files.
        """
        return partial(self.execute, context, line)

    async def execute(self, context: Context, line: Line) -> None:
        """Execute the command, and return when the next one may begin."""
        raise NotImplementedError


@frozen
class Invalid(Command):
    """A line that is not a command."""

    problem: str

    def at_once(self, context: Context) -> bool:
        return True

    def check(self, state: ScriptState) -> None:
        raise UserError(self.problem)

    async def execute(self, context: Context, line: Line) -> None:
        raise UserError(self.problem)


def command_of(line: Line) -> Command:
    """Return a line's command, or one that reports what is wrong with the line."""
    return line.command if isinstance(line.command, Command) else Invalid(line.problem)
