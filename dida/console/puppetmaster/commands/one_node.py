"""Console commands that access the records of one particular storage node: `on` and `expect-error`.

Each line acts as a new client, as a telnet session would. It depends on no earlier updates, and never fails over to
another node.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Self

from attrs import astuple, frozen
from msgspec.structs import replace
from twisted.internet.task import deferLater

from dida.console import fields
from dida.console.puppetmaster.commands import expectations, records
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.commands.expectations import POLL_INTERVAL, ExpectCommand, difference
from dida.console.puppetmaster.commands.records import DeleteCommand, ReadCommand, UpdateCommand
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.refusals import check_storage
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line
from dida.console.tables import printable
from dida.console.words import Word, words_of
from dida.errors import NO_SUCH_RECORD, DidaError, UserError, shown
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.line_server import GRACE
from dida.protocols.wire.messages import Error, No, Ok, Read, Reply, Request

RecordCommand = ReadCommand | UpdateCommand | ExpectCommand
_KINDS: tuple[type[RecordCommand], ...] = (
    ReadCommand,
    records.WriteCommand,
    records.UpdateIfCommand,
    records.CreateCommand,
    DeleteCommand,
    ExpectCommand,
)
_NAMES = [kind.name() for kind in _KINDS]
_BY_NAME = {name.lower(): kind for kind in _KINDS for name in (kind.name(), *kind.aliases)}
_CHOICES = f"{', '.join(_NAMES[:-1])} or {_NAMES[-1]}"


class _Prefix(Command):
    """Base class of the commands whose last argument is another command."""

    @classmethod
    def split(cls, text: str) -> list[Word]:
        """Split a line into words, using the inner command's own quoting rules for its part."""
        words, at = words_of(text), cls.usage.split().index("COMMAND")
        if len(words) <= at or words[at].text.lower() not in _BY_NAME:
            return words
        start = words[at].start
        return words[:at] + _BY_NAME[words[at].text.lower()].split(" " * start + text[start:])

    @classmethod
    def completions(cls, context: Context, place: str, prefix: str) -> Iterable[str]:
        return {"on": ["on"], "ID": context.cluster.nodes.running_ids("storage"), "COMMAND": _NAMES}.get(place, ())


@frozen
class OnCommand(_Prefix):
    usage = "on ID COMMAND"
    about = "read or change a record at one storage node, as a new client"
    details = f"COMMAND is {_CHOICES}, with its arguments. An error fails the line, but expect waits for a record."
    examples = ("on s1 write lock free", "on s2 expect lock free")
    id: str
    command: RecordCommand

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        if len(words) < 2:
            raise UserError(f"expected {cls.usage}, as in {cls.examples[0]}")
        id, inner, *arguments = words
        if inner.lower() not in _BY_NAME:
            raise UserError(f"{shown(inner)} cannot be sent to one node: expected {_CHOICES}")
        return cls(fields.node_id(id), _BY_NAME[inner.lower()].parse(inner, arguments))

    def check(self, state: ScriptState) -> None:
        check_storage(state.node(self.id))

    async def execute(self, context: Context, line: Line) -> None:
        outcome = await self.outcome(context)
        if isinstance(outcome, Error):
            raise UserError(_described(outcome))
        context.say(printable(f"on {self.id:<5} {outcome}"))

    async def outcome(self, context: Context) -> str | Error:
        """Send the inner command to the node, and return the text to print or the node's error reply.

        Raises DidaError if the node gives no reply, or if `expect` still finds another value when its time is up.
        """
        node = context.cluster.nodes.running(self.id)
        check_storage(node.command)
        if node.paused:
            raise UserError(f"paused: use resume {node.id}")

        link = ReconnectingClient(context.cluster.reactor, node.address.host, node.address.port)
        try:
            if isinstance(self.command, ExpectCommand):
                return await _expect(context, link, self.command)
            if isinstance(self.command, ReadCommand):
                return await _read(context, link, self.command)
            return await _update(context, link, self.command)
        finally:
            await link.stop()


@frozen
class ExpectErrorCommand(_Prefix):
    usage = "expect-error CODE on ID COMMAND"
    about = "expect one storage node to reply with that error"
    details = "Any other reply fails the line, and so does a node that gives none."
    examples = ("expect-error unavailable on s1 read a",)
    code: str
    on: OnCommand

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        if len(words) < 4 or words[1].lower() != "on":
            raise UserError(f"expected {cls.usage}, as in {cls.examples[0]}")
        return cls(words[0], OnCommand.parse(words[1], words[2:]))

    def check(self, state: ScriptState) -> None:
        self.on.check(state)

    async def execute(self, context: Context, line: Line) -> None:
        outcome = await self.on.outcome(context)
        found = _described(outcome) if isinstance(outcome, Error) else outcome
        if not isinstance(outcome, Error) or outcome.code != self.code:
            raise UserError(difference(f"{self.on.id} has replied differently", f"error {self.code}", found))
        context.say(printable(f"on {self.on.id:<5} expected {found}"))


def _described(error: Error) -> str:
    return f"error {DidaError(error.code, *error.words)}"


async def _ask(context: Context, link: ReconnectingClient, request: Request) -> Reply:
    seconds = min(records.ACCESS_TIME, context.cluster.deadline)
    return await link.ask(replace(request, deadline=seconds), seconds + 2 * GRACE)


async def _read(context: Context, link: ReconnectingClient, command: ReadCommand) -> str | Error:
    reply = await _ask(context, link, Read(command.key, command.version))
    if isinstance(reply, Error):
        return reply
    value, version = reply.words
    return f"read     {command.key} {version} -> {value}"


async def _update(context: Context, link: ReconnectingClient, command: UpdateCommand) -> str | Error:
    key, *rest = astuple(command, recurse=False)
    reply = await _ask(context, link, command.request(key, *rest))
    if isinstance(reply, Error):
        return reply
    if isinstance(reply, No):
        found = f"{key} {' is '.join(reply.words)}" if reply.words else f"there is no record {key}"
        return f"refused  {found}: nothing was changed"
    value = "" if isinstance(command, DeleteCommand) else f" -> {rest[-1]}"
    return f"{command.done:8} {key} {reply.words[0]}{value}"


async def _expect(context: Context, link: ReconnectingClient, command: ExpectCommand) -> str | Error:
    reactor = context.cluster.reactor
    seconds = min(expectations.EXPECT_TIME, context.cluster.deadline)
    began = reactor.seconds()
    while True:
        reply = await _ask(context, link, Read(command.key))
        waited = reactor.seconds() - began
        if isinstance(reply, Ok) and reply.words[0] == command.value:
            return f"expected {command.key} {command.value}  {waited * 1000:.0f} ms"
        if isinstance(reply, Error) and (reply.code != NO_SUCH_RECORD or waited >= seconds):
            return reply
        if waited >= seconds:
            raise UserError(difference(f"not within {seconds:g} s", command.value, reply.words[0]))
        await deferLater(reactor, POLL_INTERVAL)
