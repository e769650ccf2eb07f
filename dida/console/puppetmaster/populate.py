"""Writes the records of a data file into the storage concurrently, each to all living replicas of its group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain

from dida.client.storage.storage_client import StorageClient
from dida.console.data_files import Row
from dida.console.puppetmaster.console_storage import going_on
from dida.console.puppetmaster.line_work import all_of
from dida.console.tables import numbered, printable
from dida.errors import TIMED_OUT, UNAVAILABLE, UNKNOWN_OUTCOME, DidaError, UserError, plain

MAX_CONCURRENT_WRITES = 256
"""The most records that are written concurrently."""
MAX_ERRORS_SHOWN = 20
"""How many failed lines of the file are shown with their errors. For the rest, only the line numbers are listed."""
MAX_LINE_LIST_CHARACTERS = 500
"""The maximum length of the list of failed line numbers in the error message."""
GIVE_UP_CODES = (UNAVAILABLE, UNKNOWN_OUTCOME, TIMED_OUT)
"""The error codes after which loading is abandoned: the write has timed out, and further ones would too."""


async def populate(storage_client: StorageClient, path: str, rows: Sequence[Row]) -> None:
    """Write the rows to the storage, in file order for each key. Raises UserError with the unconfirmed lines.

    A write is confirmed once all living replicas of its group have it. An unconfirmed one may still have been applied.
    After one write has timed out, no further ones are started.
    """
    rest = _by_key(rows)
    written: set[int] = set()
    problems: dict[int, str] = {}
    given_up = False

    async def lane() -> None:
        """Take one remaining key after another, and write its rows in sequence."""
        nonlocal given_up
        for row in chain.from_iterable(rest):
            if given_up:
                return
            try:
                await going_on(partial(storage_client.write, row.key, row.value, "all"))
                written.add(row.line)
            except DidaError as problem:
                problems[row.line] = plain(problem)
                given_up = given_up or problem.code in GIVE_UP_CODES

    await all_of(lane() for _ in range(min(MAX_CONCURRENT_WRITES, len(rows))))
    missing = [row for row in rows if row.line not in written]
    if missing:
        raise UserError(_failure_message(path, rows, missing, problems))


def _by_key(rows: Sequence[Row]) -> Iterator[list[Row]]:
    found: dict[str, list[Row]] = {}
    for row in rows:
        found.setdefault(row.key, []).append(row)
    return iter(found.values())


def _failure_message(path: str, rows: Sequence[Row], missing: Sequence[Row], problems: dict[int, str]) -> str:
    """Return an error message that lists the lines whose writes were not confirmed, with the first errors."""
    text = [f"{len(missing)} of {len(rows)} records were not confirmed by every live replica of their group"]
    told = [row for row in missing if row.line in problems][:MAX_ERRORS_SHOWN]
    text += [f"{path} line {row.line}: key {printable(row.key)}: {problems[row.line]}" for row in told]
    others = [row.line for row in missing if row not in told]
    if others:
        named = numbered("line", others)
        text.append(
            f"{path}: nor {named if len(named) <= MAX_LINE_LIST_CHARACTERS else named[:MAX_LINE_LIST_CHARACTERS] + '…'}"
        )
    return "\n".join(text)
