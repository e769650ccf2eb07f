"""Adds the index term of their code version to the entries that release 0.13.0 or an earlier one has archived."""

from __future__ import annotations

import sqlite3

from msgspec import json

from dida.scheduler.executions.archived import term

BATCH = 2000

_NEXT = f"""
SELECT number, id, ending, place, terms, json_extract(nullif(summary, ''), '$.code') FROM runs
WHERE number > ? ORDER BY number LIMIT {BATCH}
"""  # noqa: S608


def index_batch(db: sqlite3.Connection) -> bool:
    """Look at some of the entries that have been added since the last call. Return True if more may be left."""
    db.execute("CREATE TABLE IF NOT EXISTS indexed_versions (id INTEGER PRIMARY KEY, number INTEGER)")
    (cursor,) = db.execute("SELECT number FROM indexed_versions").fetchone() or (0,)
    rows = db.execute(_NEXT, (cursor,)).fetchall()
    for number, id, ending, place, text, version in rows:
        terms = json.decode(text)
        if version and (missing := term("version", version)) not in terms:
            db.execute("UPDATE runs SET terms = ? WHERE number = ?", (json.encode([*terms, missing]).decode(), number))
            db.execute("INSERT INTO terms VALUES (?, ?, ?, ?)", (missing, ending, place, id))
    if rows:
        db.execute("REPLACE INTO indexed_versions VALUES (0, ?)", (rows[-1][0],))
    return len(rows) == BATCH
