"""The archive's index of failed runs by their causes. Its queries cost the same however many runs have succeeded.

Triggers maintain the index, so earlier releases can still use the file. Their entries are indexed without a cause,
which `classify` then adds.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Any

import msgspec

from dida.base import decoding
from dida.errors import Unavailable
from dida.protocols.wire.history import ENDINGS
from dida.scheduler.archive.old_errors import shown_summary
from dida.scheduler.executions.archived import EXPECTED, MAX_CAUSES, Search, failure_group, term, with_cause
from dida.scheduler.executions.causes import Cause, whole_cause
from dida.scheduler.executions.failing_workers import MAX_EXAMINED_RUNS, FailedStep

FAILED = ENDINGS.index("failed")
MAX_CLASSIFIED_PER_CALL = 2000
"""The most failed runs whose cause one call of `classify` works out."""

_SCHEMA = f"""
BEGIN;
CREATE TABLE failures (place INTEGER, id TEXT, ended INTEGER, cause TEXT, PRIMARY KEY (place, id)) WITHOUT ROWID;
CREATE INDEX by_cause ON failures (cause);
CREATE TRIGGER failure_added AFTER INSERT ON runs WHEN new.ending = {FAILED} AND new.summary != '' BEGIN
    INSERT INTO failures VALUES (new.place, new.id, new.ended, json_extract(new.summary, '$.cause'));
END;
CREATE TRIGGER failure_removed AFTER DELETE ON runs WHEN old.ending = {FAILED} BEGIN
    DELETE FROM failures WHERE place = old.place AND id = old.id;
END;
INSERT INTO failures SELECT place, id, ended, NULL FROM runs WHERE ending = {FAILED} AND summary != '';
COMMIT;
"""  # noqa: S608
_HAS_TERM = f" AND EXISTS (SELECT 1 FROM terms WHERE term = ? AND ending = {FAILED} AND place = f.place AND id = f.id)"  # noqa: S608
IS_EXPECTED = f"""
EXISTS (SELECT 1 FROM terms WHERE term = {term(*EXPECTED)}
AND ending = {FAILED} AND place = {{0}}.place AND id = {{0}}.id)
"""  # noqa: S608
"""The SQL condition that an entry has failed with an expected error. Format it with the alias of the entry's table."""


def prepare(db: sqlite3.Connection) -> None:
    """Create the index if the archive lacks it."""
    if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'failures'").fetchone():
        db.executescript(_SCHEMA)
        with db:
            classify(db)


def classify(db: sqlite3.Connection) -> None:
    """Work out the causes of a batch of failed runs that an earlier release archived without a cause.

    The caller commits.
    """
    query = "SELECT place, id FROM failures WHERE cause IS NULL LIMIT ?"
    for place, id in db.execute(query, (MAX_CLASSIFIED_PER_CALL,)).fetchall():
        texts = db.execute("SELECT summary, expand(detail) FROM runs WHERE id = ?", (id,)).fetchone()
        cause, summary, detail = with_cause(*texts)
        db.execute("UPDATE runs SET summary = ?, detail = ? WHERE id = ?", (summary, detail, id))
        db.execute("UPDATE failures SET cause = ? WHERE place = ? AND id = ?", (cause, place, id))


def matching(db: sqlite3.Connection, search: Search) -> tuple[str, list[object]]:
    """Return the FROM and WHERE clauses for the failures that a search finds, and their parameters."""
    (left,) = db.execute("SELECT count(*) FROM failures WHERE cause IS NULL").fetchone()
    if left:
        raise Unavailable(f"the causes of {left:,} failures from an earlier release are still being found: try again")
    clauses = "FROM failures f WHERE ? AND (place, id) <= (?, ?) AND ended >= ? AND ended < ?"
    clauses += _HAS_TERM * len(search.terms)
    if not search.lists_expected:
        clauses += f" AND NOT {IS_EXPECTED.format('f')}"
    parameters: list[object] = [FAILED in search.endings, *search.first, *search.failed_within, *search.terms]
    if search.cause is None:
        return clauses, parameters
    known = db.execute(
        "SELECT DISTINCT cause FROM failures WHERE cause BETWEEN ? AND ?", (search.cause, f"{search.cause}~")
    )
    return f"{clauses} AND cause = ?", [*parameters, whole_cause(search.cause, [cause for (cause,) in known])]


def grouped(db: sqlite3.Connection, search: Search, open_runs: Sequence[str]) -> dict[str, Any]:
    """Return the reply to `failures`: the matching failed runs, grouped by cause.

    It lists the `MAX_CAUSES` commonest causes. The runs in `open_runs` are left out, because they are being retried.
    """
    clauses, parameters = matching(db, search)
    query = f"""
    SELECT count(*), min(ended), max(ended), substr(max(printf('%016d', ended) || id), 17),
    sum({IS_EXPECTED.format("f") if search.lists_expected else 0})
    {clauses} AND id NOT IN (SELECT value FROM json_each(?)) GROUP BY +cause ORDER BY 1 DESC, cause
    """  # noqa: S608
    rows = db.execute(query, (*parameters, msgspec.json.encode(open_runs).decode())).fetchall()
    described = "SELECT json_extract(expand(detail), '$.cause'), summary FROM runs WHERE id = ?"
    groups = []
    for count, first, last, example, expected in rows[:MAX_CAUSES]:
        cause, summary = db.execute(described, (example,)).fetchone()
        listed = msgspec.json.decode(shown_summary(db, example, summary))
        reason, parts = listed.get("reason"), listed.get("reason_parts")
        groups.append(
            failure_group(decoding.decode(cause, type=Cause), count, expected, first, last, example, reason, parts)
        )
    return {"failures": groups, "total": len(rows)}


def failed_steps(db: sqlite3.Connection, search: Search, cause: str) -> list[FailedStep]:
    """Return where the newest runs with the given cause have failed: the operator and the worker of each."""
    clauses, parameters = matching(db, search._replace(cause=None))
    query = f"""
    SELECT json_extract(outcome, '$.operator'), json_extract(outcome, '$.worker') FROM (
        SELECT json_extract(expand(detail), '$.outcome') AS outcome FROM runs
        WHERE id IN (SELECT id {clauses} AND cause = ? ORDER BY place DESC LIMIT ?) LIMIT -1
    )
    """  # noqa: S608
    return [FailedStep(*row) for row in db.execute(query, (*parameters, cause, MAX_EXAMINED_RUNS))]
