"""The command that loads a data file into the storage."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from typing import Annotated

from attrs import frozen

from dida.console import fields
from dida.console.data_files import Row, parse_data
from dida.console.puppetmaster.commands.base import Command, Execution
from dida.console.puppetmaster.context import Context
from dida.console.puppetmaster.files import read_file
from dida.console.puppetmaster.populate import populate
from dida.console.puppetmaster.script_state import ScriptState
from dida.console.syntax import Line
from dida.console.tables import counted, printable


@frozen
class PopulateCommand(Command):
    usage = "populate DATA_FILE [--csv]"
    about = "write each key,value line of a file into the storage"
    details = (
        "The file has lines `key,value`; it is sought as applications are. --csv reads quoted CSV (--csv=; and "
        "--csv=tab for other separators); --raw stores every line as it is, even a header `key,value`."
    )
    examples = ("populate four_records",)
    suggested_for = ("load",)
    file: str
    form: Annotated[str, fields.data_format] = ""

    def _read(self, folders: Sequence[str]) -> tuple[str, Sequence[Row]]:
        path, data = read_file(self.file, folders)
        return path, parse_data(data, path, self.form)

    def check(self, state: ScriptState) -> None:
        self._read(state.folders)
        state.need("storage")

    def prepare(self, context: Context, line: Line) -> Execution:
        return partial(self._write, context, *self._read(context.folders))

    async def _write(self, context: Context, path: str, rows: Sequence[Row]) -> None:
        quoted = next((row for row in rows if row.value.startswith('"')), None)
        if quoted and not self.form:  # a JSON string, or CSV quoting
            context.say(printable(f"note: {path} line {quoted.line}: the value keeps its quotes; --csv removes them"))
        began = context.cluster.reactor.seconds()
        client = context.storage.client()
        await context.storage.drop_lost()
        await populate(client, path, rows)
        name = printable(os.path.basename(path))
        ms = (context.cluster.reactor.seconds() - began) * 1000
        context.say(f"populate {name}: {counted(len(rows), 'record')} written, {ms:.0f} ms")
