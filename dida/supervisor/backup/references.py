"""Finds the files of the blob store that a backup's records and runs name, and that the backup does not have."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from dida.blobs.references import PREFIX, Reference, references_in
from dida.blobs.store import KEPT
from dida.protocols.replication.keys import LEDGER
from dida.supervisor.backup.repository import Manifest, Repository, scratch_tables
from dida.supervisor.backup.summary import counted

MAX_NAMED_FILES = 1000
"""The most absent files that a manifest or a verdict names."""

_TABLES = """
CREATE TABLE named (name TEXT PRIMARY KEY) WITHOUT ROWID;     -- the blobs that are named, and records' `kept` files
CREATE TABLE markers (name TEXT PRIMARY KEY) WITHOUT ROWID;   -- the `kept` files that records and open runs name
CREATE TABLE recorded (name TEXT PRIMARY KEY, is_kept) WITHOUT ROWID;  -- the blobs that records name
"""


class Unsaved(NamedTuple):
    """The files that a backup names and lacks."""

    blobs: int
    """The number of blobs that they belong to."""
    first: list[str]

    def __str__(self) -> str:
        blobs = f"{counted(self.blobs, 'blob')} that records or runs name, such as {self.first[0][:64]}"
        return f"{blobs}: they were deleted, have expired or are missing from the blob store"


class References:
    """Collects what a backup's snapshots name, in the temporary database `db`."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.executescript(_TABLES)

    def on_part(self, part: Mapping[str, Any]) -> None:
        """Note the references in a part of a snapshot."""
        for key, versions in part.get("records", ()):
            text = versions[0][2] or ""
            if PREFIX in text:
                for reference in references_in(text):
                    self._add(reference, key, text)

    def _add(self, reference: Reference, key: str, text: str) -> None:
        is_record = not key.startswith(LEDGER)
        self._db.execute("REPLACE INTO named VALUES (?)", (reference.digest,))
        if is_record:
            self._db.execute("REPLACE INTO recorded VALUES (?, ?)", (reference.digest, bool(reference.token)))
        if not reference.token:
            return

        marker = reference.digest + KEPT + reference.token
        if is_record:
            self._db.execute("REPLACE INTO named VALUES (?)", (marker,))
        if is_record or _may_be_open(key.removeprefix(LEDGER), text):
            self._db.execute("REPLACE INTO markers VALUES (?)", (marker,))

    @property
    def has_any(self) -> bool:
        """True if some record or run names a blob."""
        return self._db.execute("SELECT 1 FROM named").fetchone() is not None

    def unlisted(self) -> Iterator[str]:
        """Yield the named files that are not in the table `wanted`."""
        query = "SELECT name FROM named UNION SELECT name FROM markers EXCEPT SELECT name FROM wanted"
        return (name for (name,) in self._db.execute(query).fetchall())

    def on_saved(self, names: Iterable[str]) -> None:
        """Note that the backup has these files."""
        self._db.executemany("DELETE FROM named WHERE name = ?", zip(names))

    def unsaved(self) -> Unsaved:
        """Return the named files that the backup does not have."""
        (count,) = self._db.execute("SELECT count(DISTINCT substr(name, 1, 64)) FROM named").fetchone()
        first = self._db.execute("SELECT name FROM named ORDER BY name LIMIT ?", (MAX_NAMED_FILES,))
        return Unsaved(count, [name for (name,) in first])


def _may_be_open(key: str, text: str) -> bool:
    """Return True for the ledger's row of an open run, or of a workflow's history."""
    return key.startswith("Segment/") or (key.startswith("Job/") and '"ended":' not in text)


def unsaved_in(repository: Repository, manifest: Manifest) -> Unsaved:
    """Read a stored backup, and return the files that it names and lacks. Raises Damaged."""
    with scratch_tables() as db:
        references = References(db)
        for number in range(1, len(manifest.groups) + 1):
            for part in repository.read_lines(f"{manifest.name}.records-{number}", having=PREFIX.encode()):
                references.on_part(part)
        if references.has_any:
            references.on_saved(line[0] for line in repository.read_lines(f"{manifest.name}.blobs"))
        return references.unsaved()
