"""Console commands that read, write, list and watch records in the storage."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, ClassVar

from attrs import astuple, frozen

from dida.base.versions import Version
from dida.console import fields
from dida.console.commits import NewTransaction, conflict_text, parse_transaction
from dida.console.puppetmaster.commands.base import Command
from dida.console.puppetmaster.console_storage import going_on
from dida.console.puppetmaster.context import Context
from dida.console.syntax import Line
from dida.console.tables import counted, printable
from dida.console.words import Word, end_of_json, words_of
from dida.errors import NoSuchRecord
from dida.protocols.monitor.meaning import word
from dida.protocols.wire import messages

ACCESS_TIME = 10.0
"""Time-out for one access to a record, in seconds."""


async def _call(context: Context, request: messages.Request) -> Any:
    client = context.storage.client()
    return await going_on(lambda: client.call_as(client.seen, request, min(ACCESS_TIME, context.cluster.deadline)))


@frozen
class ReadCommand(Command):
    usage = "read KEY [VERSION]"
    about = "show a record: its newest version, or VERSION"
    details = "Sees what this console and populate have written before."
    examples = ("read 13", "read 13 4.1")
    suggested_for = ("get",)
    requires = ("storage",)
    key: str
    version: Annotated[Version | None, fields.version] = None

    async def execute(self, context: Context, line: Line) -> None:
        record = await _call(context, messages.Read(self.key, self.version))
        context.say(printable(f"read     {record.key} {record.version} -> {record.value}"))


class UpdateCommand(Command):
    """Base class of the commands that change one record.

    If the update's condition does not hold, the current record is shown, and the line does not fail.
    """

    requires = ("storage",)
    request: ClassVar[Callable[..., messages.Request]]
    """The class of the storage request that the command sends. It takes the command's fields as arguments."""
    done: ClassVar[str]
    """The word that is printed when the update succeeds, such as `written`."""

    @classmethod
    def split(cls, text: str) -> list[Word]:
        return words_of(text)  # never store a quoting mistake

    async def execute(self, context: Context, line: Line) -> None:
        key, *rest = astuple(self)
        if version := await _call(context, self.request(key, *rest)):
            value = "" if self.request is messages.Delete else f" -> {rest[-1]}"
            context.say(printable(f"{self.done:8} {key} {version}{value}"))
            return
        try:
            async with context.monitors.probing(f"read {word(key)}"):
                record = await _call(context, messages.Read(key))
            found = f"{key} {record.version} is {record.value}"
        except NoSuchRecord:
            found = f"there is no record {key}"
        context.say(printable(f"refused  {found}: nothing was changed"))


@frozen
class WriteCommand(UpdateCommand):
    usage = "write KEY VALUE"
    about = "write a new version of a record"
    examples = ("write 13 1", 'write greeting "hello world"')
    suggested_for = ("put", "set")
    request = messages.Write
    done = "written"
    key: str
    value: str


@frozen
class UpdateIfCommand(UpdateCommand):
    usage = "updateif KEY OLD NEW"
    about = "write NEW if the record's value is OLD"
    details = "Executed by all storage nodes of the key at once. If the value is not OLD, it is shown."
    examples = ("updateif 13 1 2",)
    aliases = ("updateIfValueIs",)
    request = messages.UpdateIf
    done = "updated"
    key: str
    old: str
    new: str


@frozen
class ReplaceCommand(UpdateCommand):
    usage = "replace KEY VERSION NEW"
    about = "write NEW if VERSION is the record's newest version"
    examples = ("replace 13 4.1 2",)
    request = messages.Replace
    done = "replaced"
    key: str
    version: Annotated[Version, fields.version]
    new: str


@frozen
class CreateCommand(UpdateCommand):
    usage = "create KEY VALUE"
    about = "write a record unless it exists"
    examples = ("create 13 1",)
    request = messages.Create
    done = "created"
    key: str
    value: str


@frozen
class DeleteCommand(UpdateCommand):
    usage = "delete KEY [VERSION]"
    about = "delete a record; with VERSION, only if that is the newest"
    examples = ("delete 13", "delete 13 4.1")
    request = messages.Delete
    done = "deleted"
    key: str
    version: Annotated[Version | None, fields.version] = None


@frozen
class CommitCommand(Command):
    usage = "commit JSON"
    about = "change several records atomically if all version checks hold"
    details = "JSON has checks, writes or both. A null check means absent, and a null write deletes."
    examples = ('commit {"writes": {"a": "1", "b": "2"}}', 'commit {"checks": {"a": "4.1"}}')
    requires = ("storage",)
    transaction: Annotated[NewTransaction, parse_transaction]

    @classmethod
    def split(cls, text: str) -> list[Word]:
        """Take unquoted JSON as one word, exactly as it is written."""
        words = words_of(text)
        if len(words) < 2 or words[1].written.startswith('"'):
            return super().split(text)
        json = text[words[1].start : end_of_json(text, words[1].start)]
        return [words[0], Word(words[1].start, json, json)]

    async def execute(self, context: Context, line: Line) -> None:
        given = self.transaction
        result = await _call(context, messages.Commit(given.checks, given.writes))
        if result:
            versions = ", ".join(f"{key} {version or 'absent'}" for key, version in result.versions.items())
            context.say(printable(f"committed {versions or 'nothing: all checks hold'}"))
        else:
            context.say(printable(f"refused  {conflict_text(result.stale)}"))


@frozen
class VersionsCommand(Command):
    usage = "versions KEY"
    about = "list the retained versions of a record, newest first"
    examples = ("versions 13",)
    suggested_for = ("history",)
    requires = ("storage",)
    key: str

    async def execute(self, context: Context, line: Line) -> None:
        key = self.key
        versions = await _call(context, messages.Versions(key))
        if not versions:
            raise NoSuchRecord(key)
        for version, value in versions:
            context.say(printable(f"version  {key} {version} -> {value}"))


@frozen
class ListCommand(Command):
    usage = "list [PREFIX]"
    about = "list the records whose keys begin with PREFIX"
    examples = ("list", "list orders/")
    requires = ("storage",)
    prefix: str = ""

    async def execute(self, context: Context, line: Line) -> None:
        start, count = "", 0
        while True:
            page = await context.storage.page(start, self.prefix)
            for key, ((version, value), *_) in page.records.items():
                context.say(printable(f"record   {key} {version} -> {value}"))
            count += len(page.records)
            if page.next is None:
                break
            start = page.next
        context.say(f"listed   {counted(count, 'record')}")


@frozen
class WatchCommand(Command):
    usage = "watch KEY"
    about = "print a record's changes from now on; PREFIX* watches many"
    examples = ("watch 13", "watch orders/*")
    requires = ("storage",)
    key: str

    async def execute(self, context: Context, line: Line) -> None:
        await context.storage.watch(self.key)
        context.say(printable(f"watching {self.key}"))


@frozen
class UnwatchCommand(Command):
    usage = "unwatch KEY"
    about = "stop watching KEY"
    examples = ("unwatch 13",)
    key: str

    async def execute(self, context: Context, line: Line) -> None:
        context.storage.unwatch(self.key)
