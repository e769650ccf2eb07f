"""Reads the next page of entries for another scheduler's archive to copy.

Both functions read the rows after `start` and up to `end`, except those that came from the `reader`. They stop after
about `size` bytes, and return the entries and the number of the last row.
"""

from __future__ import annotations

import sqlite3

from msgspec import Raw, json
from msgspec.structs import replace

from dida.protocols.wire.history import Entry
from dida.scheduler.archive import details

MAX_ROWS = 500
_HEAD = "id, place, ending, generation, ended, json(terms), summary"
_RANGE = "FROM runs WHERE number > :start AND number <= :end"
_ROWS = f"""
SELECT number, CASE WHEN source = :reader THEN '' ELSE json_array({_HEAD}) END,
CASE WHEN source = :reader THEN '' ELSE detail END {_RANGE} ORDER BY number
"""
_SIZES = f"""
SELECT json_group_array(json_array(number, size)) FROM (
    SELECT number, CASE WHEN source = :reader THEN 50 ELSE
    200 + length(terms) + 2 * length(CAST(summary || detail || coalesce(times, '') AS BLOB)) END AS size
    {_RANGE} ORDER BY number LIMIT {MAX_ROWS}
)
"""  # noqa: S608
_STORED = f"""
SELECT json_group_array(json_array(
    {_HEAD}, CASE typeof(detail) WHEN 'blob' THEN '' ELSE detail END,
    CASE typeof(detail) WHEN 'blob' THEN hex(detail) ELSE '' END, times
)) {_RANGE} AND source != :reader
"""

_decode_entry = json.Decoder(Entry).decode


def expanded(db: sqlite3.Connection, reader: str, start: int, end: int, size: int) -> tuple[object, int]:
    """Return a page of decompressed `Entry` objects, which every release can read, and its last row number."""
    entries = []
    for number, head, stored in db.execute(_ROWS, {"reader": reader, "start": start, "end": end}):
        size -= 50
        if head:
            entries.append(replace(_decode_entry(head), detail=details.expand(stored)))
            size -= len(json.encode(entries[-1]))
        if size < 0:
            return entries, number
    return entries, end


def as_stored(db: sqlite3.Connection, reader: str, start: int, end: int, size: int) -> tuple[object, int]:
    """Return a page of `StoredEntry` objects as JSON that SQLite builds by itself, and its last row number."""
    sizes = db.execute(_SIZES, {"reader": reader, "start": start, "end": end}).fetchone()[0]
    for count, (number, length) in enumerate(sorted(json.decode(sizes)), 1):
        size -= length
        if size < 0 or count == MAX_ROWS:
            end = number
            break
    return Raw(db.execute(_STORED, {"reader": reader, "start": start, "end": end}).fetchone()[0]), end
