"""Records which of the ledger's packs (compressed batches of finished runs) are already archived.

A new leader then need not read those packs again. A pack is recorded by its hash, which is called its *mark*.

Marks are numbered from the same sequence as entries. So another archive copies a mark after the entries that it vouches
for, and it holds there too. Earlier releases ignore the table.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

import msgspec

_CREATE = "CREATE TABLE IF NOT EXISTS packs (number INTEGER PRIMARY KEY, mark INTEGER NOT NULL UNIQUE)"
_UNSEEN = """
SELECT json_group_array(value) FROM json_each(?) given WHERE NOT EXISTS (SELECT 1 FROM packs WHERE mark = given.value)
"""
_TRIM = "DELETE FROM packs WHERE number <= (SELECT number FROM packs ORDER BY number DESC LIMIT 1 OFFSET ?)"


def prepare(db: sqlite3.Connection) -> None:
    """Create the table if the archive lacks it."""
    db.execute(_CREATE)


def last_number(db: sqlite3.Connection) -> int:
    """Return the highest row number assigned so far. Archived runs and packs share one sequence of numbers."""
    return int(db.execute("SELECT coalesce(max(seq), 0) FROM sqlite_sequence").fetchone()[0])


def unseen(db: sqlite3.Connection, marks: Sequence[int]) -> list[int]:
    """Return the pack hashes in `marks` that are not recorded as archived."""
    (text,) = db.execute(_UNSEEN, (msgspec.json.encode(marks).decode(),)).fetchone()
    return msgspec.json.decode(text, type=list[int])


def add(db: sqlite3.Connection, marks: Sequence[int], most: int) -> None:
    """Record packs as archived, given their hashes. Only the newest `most` hashes are kept. The caller commits."""
    if not (new := unseen(db, marks)):
        return
    last = last_number(db)
    given = msgspec.json.encode(new).decode()
    db.execute("INSERT OR IGNORE INTO packs SELECT ? + key + 1, value FROM json_each(?)", (last, given))
    db.execute("DELETE FROM sqlite_sequence")
    db.execute("INSERT INTO sqlite_sequence VALUES ('runs', ?)", (last + len(new),))
    db.execute(_TRIM, (most,))


def after(db: sqlite3.Connection, number: int, most: int) -> list[tuple[int, int]]:
    """Return up to `most` archived packs that were recorded after row `number`, each as (row number, hash)."""
    query = """
    SELECT json_group_array(json_array(number, mark))
    FROM (SELECT * FROM packs WHERE number > ? ORDER BY number LIMIT ?)
    """
    return sorted(msgspec.json.decode(db.execute(query, (number, most)).fetchone()[0], type=list[tuple[int, int]]))
