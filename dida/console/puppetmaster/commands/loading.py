"""The command that loads a data file into the storage."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from typing import Annotated

from attrs import frozen

from dida.console import fields
from dida.console.data_files import RAW, Row, parse_data, title_rows
from dida.console.puppetmaster.commands.base import Command, Execution
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.files import read_file
from dida.console.puppetmaster.populate import populate
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line
from dida.console.tables import counted, numbered, printable
from dida.errors import shown


@frozen
class PopulateCommand(Command):
    usage = "populate DATA_FILE [--csv]"
    about = "write each key,value line of a file into the storage"
    details = (
        "The file has lines `key,value`; it is sought as applications are. --csv reads quoted CSV (--csv=; and "
        "--csv=tab for other separators); --raw keeps quotes and semicolons as they are."
    )
    examples = ("populate four_records",)
    suggested_for = ("load",)
    file: str
    form: Annotated[str, fields.data_format] = ""

    def _read(self, folders: Sequence[str]) -> tuple[str, Sequence[Row], list[str]]:
        path, data = read_file(self.file, folders)
        warnings: list[str] = []
        return path, parse_data(data, path, self.form, warnings.append), warnings

    def check(self, state: ScriptState) -> None:
        self._read(state.folders)
        state.need("storage")

    def prepare(self, context: Context, line: Line) -> Execution:
        return partial(self._write, context, *self._read(context.folders))

    async def _write(self, context: Context, path: str, rows: Sequence[Row], warnings: list[str]) -> None:
        for text in warnings:
            context.say(printable(f"warning: {text}"))
        quoted = next((row for row in rows if row.value.startswith('"')), None)
        if quoted and not self.form:  # a JSON string, or CSV quoting
            context.say(printable(f"note: {path} line {quoted.line}: the value keeps its quotes; --csv removes them"))
        if self.form != RAW and (title := title_rows(rows)):
            place = f"{path} {numbered('line', [row.line for row in title])}"
            text = f"{shown(title[0].key)} looks like a title, but is stored as a record: remove it if it is not data"
            context.say(printable(f"note: {place}: {text}"))
        began = context.cluster.reactor.seconds()
        client = context.storage.client()
        await context.storage.drop_lost()
        await populate(client, path, rows)
        name = printable(os.path.basename(path))
        ms = (context.cluster.reactor.seconds() - began) * 1000
        context.say(f"populate {name}: {counted(len(rows), 'record')} written, {ms:.0f} ms")
