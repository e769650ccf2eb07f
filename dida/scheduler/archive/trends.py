"""The archive's table for the time buckets of the dashboard's charts (`dida.scheduler.executions.trends`).

Earlier releases ignore it.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

import msgspec

from dida.scheduler.executions.trends import MAX_BUCKETS, Bucket

_CREATE = """
CREATE TABLE IF NOT EXISTS trends (
    interval INTEGER, start INTEGER, source TEXT, bucket TEXT NOT NULL, PRIMARY KEY (interval, start, source)
)
"""
_SAVE = """
REPLACE INTO trends
SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]'), json_extract(value, '$[2]'), value FROM json_each(?)
"""
_TRIM = """
DELETE FROM trends
WHERE rowid IN (SELECT rowid FROM trends WHERE interval = ? ORDER BY abs(start - ?) LIMIT -1 OFFSET ?)
"""


def load_buckets(db: sqlite3.Connection) -> list[Bucket]:
    """Return all buckets, and create the table if it is missing."""
    db.execute(_CREATE)
    (text,) = db.execute("SELECT json_group_array(json(bucket)) FROM trends").fetchone()
    return msgspec.json.decode(text, type=list[Bucket])


def save_buckets(db: sqlite3.Connection, buckets: Sequence[Bucket], now: float) -> None:
    """Store time buckets. If the table then has too many, drop those furthest in time from `now`."""
    db.execute(_SAVE, (msgspec.json.encode(buckets).decode(),))
    db.executemany(_TRIM, [(interval, now, most) for interval, most in MAX_BUCKETS.items()])
