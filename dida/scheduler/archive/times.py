"""The column from which SQLite adds up the operators' times, without reading details or holding up the reactor.

It is null in the entries that earlier releases have written, so those are counted from their details.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

import msgspec

from dida.protocols.wire.operator_times import TimesPage, samples

Cursor = tuple[int, int]
"""The end and the number of an entry."""
END: Cursor = (2**62, 0)
BYTES = 200
"""What an entry that has the column counts towards the size of a page."""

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
    """Return what is stored for an entry. A tombstone has no times."""
    try:
        return samples(detail)
    except msgspec.DecodeError:
        return []


def count(
    db: sqlite3.Connection, page: TimesPage, ending: int, after: Cursor, place: int, skipped: Sequence[str], size: int
) -> Cursor:
    """Count about `size` bytes of entries, as far as they start at `place` or later. Return the last one, or END."""
    values = {"ending": ending, "place": place, "skipped": msgspec.json.encode(skipped).decode()}

    def between(first: Cursor, last: Cursor) -> dict[str, object]:
        return values | {"ended": first[0], "number": first[1], "last_ended": last[0], "last_number": last[1]}

    last: Cursor = db.execute(_LAST, between(after, END) | {"offset": size // BYTES}).fetchone() or END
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
