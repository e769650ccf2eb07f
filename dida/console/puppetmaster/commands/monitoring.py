"""The commands that show the messages between the nodes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Self

from attrs import frozen

from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.context import Context
from dida.console.syntax import Line
from dida.console.tables import counted
from dida.errors import UserError
from dida.protocols.wire.monitor import DEFAULT_TOPICS, TOPICS, check_topic


@frozen
class MonitorCommand(Command):
    usage = "monitor [TOPIC…]"
    about = "show the messages between all nodes"
    details = f"The topics are {', '.join(TOPICS)}. The default is all but pings. Nodes that start later are shown too."
    examples = ("monitor", "monitor commit views")
    may_lead = True
    topics: frozenset[str] = DEFAULT_TOPICS

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        try:
            return cls(frozenset(map(check_topic, words)) or DEFAULT_TOPICS)
        except ValueError as problem:
            raise UserError(str(problem)) from None

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return TOPICS

    async def execute(self, context: Context, line: Line) -> None:
        count = await context.monitors.show(self.topics)
        topics = " ".join(topic for topic in TOPICS if topic in self.topics)
        context.say(f"monitor  {topics}: {counted(count, 'node')}, and those that start later")


@frozen
class UnmonitorCommand(Command):
    usage = "unmonitor"
    about = "stop showing the messages"
    examples = ("unmonitor",)
    may_lead = True

    async def execute(self, context: Context, line: Line) -> None:
        await context.monitors.hide()
