"""The archive's `times` column, from which SQLite sums operators' timings.

That needs no details of runs, and does not delay the reactor. The column is null in the entries that earlier releases
have written, so those are counted from their details.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

import msgspec

from dida.protocols.wire.operator_times import TimesPage, samples

Cursor = tuple[int, int]
"""A position in the archive: an entry's finish time and row number."""
END: Cursor = (2**62, 0)
BYTES_PER_ENTRY = 200
"""The bytes that each entry with precomputed `times` counts towards the size limit of a page."""

_AFTER = "FROM runs WHERE ending = :ending AND (ended, number) > (:ended, :number)"
_COUNTED = f"""
{_AFTER} AND (ended, number) <= (:last_ended, :last_number)
AND place >= :place AND id NOT IN (SELECT value FROM json_each(:skipped))
"""  # noqa: S608
_LAST = f"SELECT ended, number {_AFTER} ORDER BY ended, number LIMIT 1 OFFSET :offset"
_OLD = f"""
SELECT json_group_array(json_array(ended, number, detail))
FROM (SELECT ended, number, detail {_COUNTED} AND times IS NULL AND detail != '' ORDER BY ended, number LIMIT 200)
"""  # noqa: S608
_SUMS = f"""
SELECT json_group_object(sample, count) FROM (
    SELECT each.value AS sample, count(*) AS count FROM (SELECT times {_COUNTED}), json_each(times) each GROUP BY 1
)
"""  # noqa: S608


def prepare(db: sqlite3.Connection) -> None:
    """Add the column if the archive lacks it."""
    if all(column[1] != "times" for column in db.execute("PRAGMA table_info(runs)").fetchall()):
        db.execute("ALTER TABLE runs ADD COLUMN times TEXT")


def column(detail: str) -> list[str]:
    """Return the timing samples to store for an entry, given its detail. A tombstone has none."""
    try:
        return samples(detail)
    except msgspec.DecodeError:
        return []


def count(
    db: sqlite3.Connection, page: TimesPage, ending: int, after: Cursor, place: int, skipped: Sequence[str], size: int
) -> Cursor:
    """Read the next entries after the cursor `after`, and add their timings to `page`.

    About `size` bytes of entries are read. Entries whose sort key is below `place` are not counted. Returns the cursor
    of the last entry read, or END.
    """
    values = {"ending": ending, "place": place, "skipped": msgspec.json.encode(skipped).decode()}

    def between(first: Cursor, last: Cursor) -> dict[str, object]:
        return values | {"ended": first[0], "number": first[1], "last_ended": last[0], "last_number": last[1]}

    last: Cursor = db.execute(_LAST, between(after, END) | {"offset": size // BYTES_PER_ENTRY}).fetchone() or END
    read = after
    while rows := msgspec.json.decode(db.execute(_OLD, between(read, last)).fetchone()[0]):
        for _, _, detail in rows:
            page.add(detail)
            size -= len(detail)
        read = max((ended, number) for ended, number, _ in rows)
        if size <= 0:
            last = read
            break
    for sample, times in msgspec.json.decode(db.execute(_SUMS, between(after, last)).fetchone()[0]).items():
        page.add_sample(sample, times)
    return last
