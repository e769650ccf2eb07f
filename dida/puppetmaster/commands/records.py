"""Commands on records."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, TypeVar

from attrs import astuple

from dida.console import commands
from dida.console.commands import (
    CreateCommand,
    DeleteCommand,
    PopulateCommand,
    ReadCommand,
    ReplaceCommand,
    UpdateIfCommand,
    WriteCommand,
)
from dida.console.commits import conflict_text
from dida.console.data_files import Row, parse_data
from dida.console.tables import counted, printable
from dida.errors import NoSuchRecord
from dida.puppetmaster.commands.base import Action
from dida.puppetmaster.console_storage import going_on
from dida.puppetmaster.context import Context
from dida.puppetmaster.files import read_file
from dida.puppetmaster.populate import populate
from dida.puppetmaster.script_state import ScriptState
from dida.wire import messages

ACCESS_TIME = 10.0
"""Time-out for one access to a record, in seconds."""


_Command = TypeVar("_Command", bound=commands.Command)
_UPDATES: dict[type[commands.Command], tuple[type[messages.Request], str]] = {
    WriteCommand: (messages.Write, "written"),
    UpdateIfCommand: (messages.UpdateIf, "updated"),
    ReplaceCommand: (messages.Replace, "replaced"),
    CreateCommand: (messages.Create, "created"),
    DeleteCommand: (messages.Delete, "deleted"),
}
"""Each update's request, which has the command's fields, and the word that reports it."""


async def _call(context: Context, request: messages.Request) -> Any:
    client = context.storage.client()
    return await going_on(lambda: client.call_as(client.seen, request, min(ACCESS_TIME, context.cluster.deadline)))


class Populate(Action[PopulateCommand]):
    """`populate`: write the records of a file."""

    path: str
    rows: Sequence[Row]

    def _read(self, folders: Sequence[str]) -> None:
        self.path, data = read_file(self.command.file, folders)
        self._warnings: list[str] = []
        self.rows = parse_data(data, self.path, self.command.form, self._warnings.append)

    def check(self, state: ScriptState) -> None:
        self._read(state.folders)
        state.need("storage")

    def prepare(self, context: Context) -> None:
        self._read(context.folders)

    async def run(self, context: Context) -> None:
        for text in self._warnings:
            context.say(printable(f"warning: {text}"))
        quoted = next((row for row in self.rows if row.value.startswith('"')), None)
        if quoted and not self.command.form:  # a JSON string, or CSV quoting
            context.say(
                printable(f"note: {self.path} line {quoted.line}: the value keeps its quotes; --csv removes them")
            )
        began = context.cluster.reactor.seconds()
        client = context.storage.client()
        await context.storage.drop_lost()
        await populate(client, self.path, self.rows)
        name = printable(os.path.basename(self.path))
        ms = (context.cluster.reactor.seconds() - began) * 1000
        context.say(f"populate {name}: {counted(len(self.rows), 'record')} written, {ms:.0f} ms")


class _OnRecords(Action[_Command]):
    def check(self, state: ScriptState) -> None:
        state.need("storage")


class Read(_OnRecords[ReadCommand]):
    """`read`: show a record, the newest version or a given one."""

    async def run(self, context: Context) -> None:
        record = await _call(context, messages.Read(self.command.key, self.command.version))
        context.say(printable(f"read     {record.key} {record.version} -> {record.value}"))


class Update(_OnRecords[WriteCommand | UpdateIfCommand | ReplaceCommand | CreateCommand | DeleteCommand]):
    """Any update. If its condition does not hold, the record is shown; that does not count as a failure."""

    async def run(self, context: Context) -> None:
        kind, done = _UPDATES[type(self.command)]
        words = astuple(self.command)
        key = words[0]
        if version := await _call(context, kind(*words)):
            context.say(
                printable(f"{done:8} {key} {version}" + ("" if kind is messages.Delete else f" -> {words[-1]}"))
            )
            return
        try:
            record = await _call(context, messages.Read(key))
            found = f"{key} {record.version} is {record.value}"
        except NoSuchRecord:
            found = f"there is no record {key}"
        context.say(printable(f"refused  {found}: nothing was changed"))


class Commit(_OnRecords[commands.CommitCommand]):
    """`commit`. As with other updates, a refusal does not count as a failure."""

    async def run(self, context: Context) -> None:
        given = self.command.transaction
        result = await _call(context, messages.Commit(given.checks, given.writes))
        if result:
            versions = ", ".join(f"{key} {version or 'absent'}" for key, version in result.versions.items())
            context.say(printable(f"committed {versions or 'nothing: all checks hold'}"))
        else:
            context.say(printable(f"refused  {conflict_text(result.stale)}"))


class Versions(_OnRecords[commands.VersionsCommand]):
    """`versions`: show the history of a record."""

    async def run(self, context: Context) -> None:
        key = self.command.key
        versions = await _call(context, messages.Versions(key))
        if not versions:
            raise NoSuchRecord(key)
        for version, value in versions:
            context.say(printable(f"version  {key} {version} -> {value}"))


class List(_OnRecords[commands.ListCommand]):
    """`list`: show the newest version of each record under a prefix."""

    async def run(self, context: Context) -> None:
        start, count = "", 0
        while True:
            page = await context.storage.page(start, self.command.prefix)
            for key, ((version, value), *_) in page.records.items():
                context.say(printable(f"record   {key} {version} -> {value}"))
            count += len(page.records)
            if page.next is None:
                break
            start = page.next
        context.say(f"listed   {counted(count, 'record')}")


class Watch(_OnRecords[commands.WatchCommand]):
    """`watch`: print changes in the background."""

    async def run(self, context: Context) -> None:
        await context.storage.watch(self.command.key)
        context.say(printable(f"watching {self.command.key}"))


class Unwatch(Action[commands.UnwatchCommand]):
    """`unwatch`: end a watch."""

    async def run(self, context: Context) -> None:
        context.storage.unwatch(self.command.key)
