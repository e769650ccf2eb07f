"""The records of a data file, written into the storage, many at a time, each to all living replicas of its group."""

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

AT_ONCE = 256
"""Records written at a time."""
TOLD = 20
"""Lines of the file whose problem is shown; the others are only named."""
NAMED = 500
"""Length of those names, in characters."""
OUT_OF_REACH = (UNAVAILABLE, UNKNOWN_OUTCOME, TIMED_OUT)
"""Errors of a write that has timed out, as further writes would, too."""


async def populate(storage_client: StorageClient, path: str, rows: Sequence[Row]) -> None:
    """Write the rows, those of one key in their order. UserError names file and lines that did not get there.

    A record counts when all living replicas of its group have it, so that no crash behind it loses it. When one could
    not be written in its time, no further ones are begun.
    """
    rest = _by_key(rows)
    written: set[int] = set()
    problems: dict[int, str] = {}
    given_up = False

    async def lane() -> None:
        """Write the rows of one key, then those of the next key that is left."""
        nonlocal given_up
        for row in chain.from_iterable(rest):
            if given_up:
                return
            try:
                await going_on(partial(storage_client.write, row.key, row.value, "all"))
                written.add(row.line)
            except DidaError as problem:
                problems[row.line] = plain(problem)
                given_up = given_up or problem.code in OUT_OF_REACH

    await all_of(lane() for _ in range(min(AT_ONCE, len(rows))))
    missing = [row for row in rows if row.line not in written]
    if missing:
        raise UserError(_told(path, rows, missing, problems))


def _by_key(rows: Sequence[Row]) -> Iterator[list[Row]]:
    found: dict[str, list[Row]] = {}
    for row in rows:
        found.setdefault(row.key, []).append(row)
    return iter(found.values())


def _told(path: str, rows: Sequence[Row], missing: Sequence[Row], problems: dict[int, str]) -> str:
    """Return which lines are not written, and why."""
    text = [f"{len(missing)} of {len(rows)} records were not confirmed by every live replica of their group"]
    told = [row for row in missing if row.line in problems][:TOLD]
    text += [f"{path} line {row.line}: key {printable(row.key)}: {problems[row.line]}" for row in told]
    others = [row.line for row in missing if row not in told]
    if others:
        named = numbered("line", others)
        text.append(f"{path}: nor {named if len(named) <= NAMED else named[:NAMED] + '…'}")
    return "\n".join(text)
