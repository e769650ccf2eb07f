"""Commands that pace a script."""

from __future__ import annotations

from attrs import frozen
from twisted.internet.task import deferLater

from dida.console import fields
from dida.console.syntax import Line
from dida.puppetmaster.commands.base import Command
from dida.puppetmaster.context import Context


@frozen
class WaitCommand(Command):
    usage = "wait MS"
    about = "sleep before the next command"
    details = "Commands that are typed meanwhile are executed after it. Ctrl-C drops it."
    examples = ("wait 1000",)
    suggested_for = ("sleep",)
    aliases = ("wait_interval",)
    holds = True
    milliseconds: fields.Milliseconds

    async def execute(self, context: Context, line: Line) -> None:
        reactor, seconds = context.cluster.reactor, self.milliseconds / 1000
        context.waits_until = reactor.seconds() + seconds
        try:
            await deferLater(reactor, seconds)
        finally:
            context.waits_until = None
