"""Makes one backup.

The history is copied first, so it shows no run as done whose writes the records lack. Durable runs that end in between
are still in the ledger. The blobs come last, and the store is held against the sweep from the start. All blobs in the
store are copied, because an application may keep a reference to one anywhere.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial

from msgspec import json

from dida.addresses import Address
from dida.backup.encryption import PASSPHRASE, encrypt
from dida.backup.progress import Progress, leased
from dida.backup.repository import Manifest, MissingFile, Repository, chunks_in, copy_checked, hash_of, scratch_tables
from dida.backup.source import Source
from dida.blobs.files import Files
from dida.blobs.references import digests_in
from dida.blobs.store import HOLD, HOLD_SECONDS, store_at
from dida.errors import Damaged, DidaError, Unavailable, UserError
from dida.protocols.clock import monotonic, sleep, time_of_day
from dida.wire.backups import BackupBlobs, Setup
from dida.wire.history import DELETED
from dida.wire.runs import FindBlobs

WITHOUT_KEYS = (
    f"{PASSPHRASE} is not set, so the backup has no keys or tokens: after a recovery from it, every machine and client"
    " must join again, and all tokens must be replaced"
)
WITHOUT_SETUP = "the backup has no settings or keys, since no PCS of dida up was found: if there is one, give its --url"
_NEW_BYTES = "SELECT total(size) FROM (SELECT * FROM wanted EXCEPT SELECT * FROM stored)"


def is_made(repository: Repository, system: str, scheduled: float) -> bool:
    """Return True if a system's newest scheduled backup is the one for that nominal time."""
    times = (it.scheduled for it in repository.newest_first() if it.setup.system == system and it.scheduled is not None)
    return next(times, None) == scheduled


class Creation:
    """One attempt at a backup."""

    def __init__(self, source: Source, repository: Repository, progress: Progress) -> None:
        self.warnings: list[str] = []
        self.copied_bytes = 0
        """The size of the blobs that the destination did not have yet."""
        self._source = source
        self._repository = repository
        self._progress = progress
        self._name = ""
        self._hashes: dict[str, str] = {}
        self._runs = 0
        self._blobs = 0
        self._blob_bytes = 0

    def run(self, passphrase: str, scheduled: float | None = None) -> Manifest:
        """Make the backup, and return its manifest."""
        source = self._source
        setup, secrets = source.setup(with_secrets=bool(passphrase))
        if not setup.system:
            self.warnings.append(WITHOUT_SETUP)
        elif setup.authority and secrets is None:
            self.warnings.append(WITHOUT_KEYS)
        encrypted = encrypt(secrets, passphrase, setup.authority) if secrets else b""
        leader = source.leader()
        location = source.ask(leader, FindBlobs()).get("location", "") if leader else ""
        holder = leader if location else None
        with ExitStack() as stack:
            lease_checks = [self._open(stack, setup)]
            db = stack.enter_context(scratch_tables("wanted", "stored", "named"))
            if holder:
                hold = partial(source.ask, holder, BackupBlobs("hold", self._name))
                release = partial(source.ask, holder, BackupBlobs("release", self._name), 5.0)
                lease_checks.append(stack.enter_context(leased(hold, release)))
            self._list_blobs(holder, db)  # a blob may stop being kept right after the snapshot
            with self._progress.stage("copying the history"):
                self._write("history", self._progress.counted(self._history(leader)))
            groups = source.begin_snapshots(self._name)
            time = time_of_day()
            self._list_blobs(holder, db)
            with self._progress.stage("copying the records"):
                for number, node in enumerate(groups, 1):
                    self._write(f"records-{number}", self._progress.counted(self._records(node, db)))
            self._write("blobs", self._copy_blobs(holder, location, db) if holder else ())
            manifest = Manifest(
                name=self._name,
                time=time,
                scheduled=scheduled,
                setup=setup,
                secrets=encrypted,
                groups=list(groups.values()),
                hashes=self._hashes,
                runs=self._runs,
                blobs=self._blobs,
                blob_bytes=self._blob_bytes,
            )
            for check in lease_checks:
                check()
            if scheduled is not None and is_made(self._repository, setup.system, scheduled):
                raise Unavailable("another server has made this backup meanwhile")
            self._hashes = {}  # a commit that reports a failure may still have happened, so the files must stay
            self._repository.commit(manifest)
        return manifest

    def _open(self, stack: ExitStack, setup: Setup) -> Callable[[], None]:
        """Choose a name, and keep pruners away. Return the check of the lease."""
        repository = self._repository
        repository.prepare()
        last = next((it for it in repository.newest_first() if it.setup.system == setup.system), None)
        if last is not None and last.setup.generation.rank > setup.generation.rank:
            what = f"{repository.where} has backups of a later recovery of this system"
            raise UserError(f"{what}: stop this system, or choose another destination")
        self._name = repository.next_name()
        lease = f"{self._name}.open"
        files = repository.files
        check = stack.enter_context(leased(partial(files.touch, lease), partial(files.delete, lease)))
        stack.callback(self._discard)
        ends = monotonic() + 2 * HOLD_SECONDS
        with self._progress.stage("waiting while old backups are deleted"):
            while repository.is_leased(".pruning", lease):
                if monotonic() > ends:
                    raise Unavailable(f"old backups are still being deleted from {repository.where}: try again later")
                sleep(0.5)
        return check

    def _discard(self) -> None:
        with suppress(DidaError):  # pruning removes the rest
            for extension in self._hashes:
                self._repository.files.delete(f"{self._name}.{extension}")

    def _write(self, extension: str, lines: Iterable[bytes]) -> None:
        self._hashes[extension] = self._repository.write_lines(f"{self._name}.{extension}", lines)

    def _history(self, scheduler: Address | None) -> Iterator[bytes]:
        for entries in self._source.history(scheduler) if scheduler else ():
            self._runs += sum(ending != DELETED for _, _, ending, *_ in entries)
            yield json.encode(entries)

    def _records(self, node: Address, db: sqlite3.Connection) -> Iterator[bytes]:
        for part in self._source.snapshot(node, self._name):
            newest = (versions[0][2] or "" for _, versions in part.get("records", ()))
            db.executemany("REPLACE INTO named VALUES (?, 0)", ((it,) for text in newest for it in digests_in(text)))
            yield json.encode(part)

    def _list_blobs(self, scheduler: Address | None, db: sqlite3.Connection) -> None:
        if scheduler:
            db.executemany("REPLACE INTO wanted VALUES (?, ?)", self._source.blob_files(scheduler, self._name))

    def _visible_store(self, location: str) -> Files | None:
        """Return the blob store if this machine can read it without the scheduler."""
        with suppress(DidaError):
            files = store_at(location).files
            if files.modified(HOLD + self._name) is not None:
                return files
        return None

    def _copy_blobs(self, scheduler: Address, location: str, db: sqlite3.Connection) -> Iterator[bytes]:
        """Copy the contents that the destination lacks, and yield a line for each file of the store."""
        store = self._visible_store(location)
        contents = self._repository.contents

        def read(name: str, size: int) -> Iterator[bytes]:
            if not size:
                return iter(())
            return chunks_in(store, name) if store else self._source.blob_content(scheduler, self._name, name, size)

        db.executemany("REPLACE INTO stored VALUES (?, ?)", contents.sizes())
        with self._progress.stage("copying blobs", int(db.execute(_NEW_BYTES).fetchone()[0])):
            for name, size in db.execute("SELECT * FROM wanted"):
                is_blob = "." not in name
                with suppress(MissingFile):  # a sweep that began before the backup has found it unused
                    digest = name if is_blob else hash_of(read(name, size))
                    if db.execute("SELECT size FROM stored WHERE name = ?", (digest,)).fetchone() != (size,):
                        if not copy_checked(self._progress.counted(read(name, size)), contents, digest, digest):
                            raise Damaged(f"the blob {name} is damaged in the blob store: replace or delete that file")
                        db.execute("REPLACE INTO stored VALUES (?, ?)", (digest, size))
                        self.copied_bytes += size
                    db.execute("DELETE FROM named WHERE name = ?", (name,))
                    self._blobs += is_blob
                    self._blob_bytes += size
                    yield json.encode((name, digest, size))
        count, example = db.execute("SELECT count(*), min(name) FROM named").fetchone()
        if count:
            what = f"{count:,} of the blobs that records or runs name, such as {example}"
            self.warnings.append(f"the backup lacks {what}: they have expired or are missing from the blob store")
