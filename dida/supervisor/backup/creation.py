"""Creates one backup of a running system.

The history is copied first, so it never shows a run as done whose writes are missing from the records. Durable runs
that end in between are still in the ledger. The blobs come last, and their garbage collection is suspended from the
start. All blobs in the store are copied, because an application may keep a reference to one anywhere. Blobs that the
store has lost are carried forward from earlier backups.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from itertools import chain

from msgspec import json

from dida.base.addresses import Address
from dida.base.ownership import is_root, owner_of
from dida.blobs.files import Files
from dida.blobs.references import digests_in
from dida.blobs.store import BACKUP_HOLD_PREFIX, HOLD_SECONDS, store_at
from dida.blobs.sweep import LEASE_RENEWAL_FRACTION
from dida.errors import Damaged, DidaError, Unavailable, UserError
from dida.protocols.clock import monotonic, sleep, time_of_day
from dida.protocols.replication.keys import LEDGER
from dida.protocols.wire.backups import BackupBlobs, Setup
from dida.protocols.wire.history import DELETED
from dida.protocols.wire.runs import FindBlobs
from dida.supervisor.backup.encryption import PASSPHRASE, encrypt
from dida.supervisor.backup.health import lost_blobs, lost_keys, possibly_unmounted
from dida.supervisor.backup.parallel import Copiers
from dida.supervisor.backup.progress import Progress, leased
from dida.supervisor.backup.repository import (
    Group,
    Manifest,
    MissingFile,
    Repository,
    chunks_in,
    copy_checked,
    hash_of,
    scratch_tables,
)
from dida.supervisor.backup.source import Source
from dida.supervisor.backup.vanished import VanishedBlobs

WITHOUT_KEYS = (
    f"{PASSPHRASE} is not set, so the backup has no keys or tokens: after a recovery from it, every machine and client"
    " must join again, and all tokens must be replaced"
)
WITHOUT_SETUP = "the backup has no settings or keys, since no PCS of dida up was found: if there is one, give its --url"
_NEW_BYTES = "SELECT total(size) FROM (SELECT * FROM wanted EXCEPT SELECT * FROM stored)"


def is_made(repository: Repository, system: str, scheduled: float, has_passphrase: bool) -> bool:
    """Return True if the backup that was due at the time `scheduled` has already been made.

    It must be the system's newest scheduled backup. With `has_passphrase`, it does not count while `lost_keys` warns
    that the backups have stopped including the cluster's keys. It is then made again.
    """
    times = (it.scheduled for it in backups_of(repository, system) if it.scheduled is not None)
    if next(times, None) != scheduled:
        return False
    return not (has_passphrase and lost_keys(backups_of(repository, system), repository.where))


def backups_of(repository: Repository, system: str) -> Iterator[Manifest]:
    """Return the readable backups of a system, newest first."""
    return (backup for backup in repository.newest_first() if backup.setup.system == system)


def first_backup(newest_first: Iterable[Manifest]) -> str:
    """Return the name of the earliest backup that a system is known to have made; empty if it has none."""
    name = ""
    for backup in newest_first:
        if backup.first_backup:
            return backup.first_backup
        name = backup.name
    return name


def _may_have_expired(previous: Manifest, groups: Iterable[Group], grace: float) -> bool:
    """Return True if a blob stored with `keep=True` may have been removed normally since the previous backup.

    That takes a deletion by the user, and then garbage collection after the `grace` period. Also return True if the
    system has since been recovered, or its storage has restarted empty.
    """
    if [group.lineage for group in previous.groups] != [group.lineage for group in groups]:
        return True  # The system was recovered, or has begun afresh.
    return not 0 <= time_of_day() - previous.time < (1 + LEASE_RENEWAL_FRACTION) * grace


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
            db = stack.enter_context(scratch_tables("wanted", "begun", "stored", "named"))
            vanished = VanishedBlobs(db, self._repository)
            grace = None  # A scheduler of release 0.4 reports no grace period, leases or needed blobs.
            if holder:
                hold = partial(source.ask, holder, BackupBlobs("hold", self._name))
                release = partial(source.ask, holder, BackupBlobs("release", self._name), 5.0)
                lease_checks.append(stack.enter_context(leased(hold, release)))
                grace = hold().get("grace")
            self._list_blobs(holder, db)  # a blob may stop being kept right after the snapshot
            needed = source.blob_files(holder, self._name, "needed") if holder and grace is not None else ()
            vanished.expect(digest for digest, _ in needed)
            with self._progress.stage("copying the history"):
                self._write("history", self._progress.counted(self._history(leader)))
            groups = source.begin_snapshots(self._name)
            time = time_of_day()
            self._list_blobs(holder, db)
            with self._progress.stage("copying the records"):
                for number, node in enumerate(groups, 1):
                    self._write(f"records-{number}", self._progress.counted(self._records(node, db, vanished)))
            files: Iterable[tuple[str, str, int]] = ()
            if holder:
                carried = self._carry_forward(holder, vanished, setup.system, groups.values(), grace)
                files = chain(self._copy_blobs(holder, location, db, vanished), carried)
            self._write("blobs", self._blob_lines(files, db) if holder else ())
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
                first_backup=first_backup(backups_of(self._repository, setup.system)) or self._name,
                **vanished.summary(),
            )
            for check in lease_checks:
                check()
            if scheduled is not None and is_made(self._repository, setup.system, scheduled, bool(passphrase)):
                raise Unavailable("another server has made this backup meanwhile")
            self._hashes = {}  # a commit that reports a failure may still have happened, so the files must stay
            self._repository.commit(manifest)
        if manifest.vanished_blobs:
            self.warnings.append(lost_blobs(manifest, self._repository.where))
        return manifest

    def _open(self, stack: ExitStack, setup: Setup) -> Callable[[], None]:
        """Name the backup, take its lease, and wait for any pruning to finish. Return a function that checks the lease.

        Raises Unavailable if the pruning takes too long.
        """
        repository = self._repository
        if warning := possibly_unmounted(repository.where):
            self.warnings.append(warning)
        repository.prepare()
        last = next(backups_of(repository, setup.system), None)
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

    def _records(self, node: Address, db: sqlite3.Connection, vanished: VanishedBlobs) -> Iterator[bytes]:
        for part in self._source.snapshot(node, self._name):
            for key, versions in part.get("records", ()):
                if digests := digests_in(versions[0][2] or ""):
                    db.executemany("REPLACE INTO named VALUES (?, 0)", zip(digests))
                    if not key.startswith(LEDGER):
                        vanished.on_record(digests)
            yield json.encode(part)

    def _list_blobs(self, scheduler: Address | None, db: sqlite3.Connection) -> None:
        if scheduler:
            db.executemany("REPLACE INTO wanted VALUES (?, ?)", self._source.blob_files(scheduler, self._name))

    def _visible_store(self, location: str) -> Files | None:
        """Return the blob store if this machine can read it without the scheduler."""
        destination = owner_of(os.path.realpath(self._repository.where))
        if is_root() and destination is not None and destination.uid != 0:
            return None  # with a link in the store, that account could have root copy any file for it
        with suppress(DidaError):
            files = store_at(location).files
            if files.modified(BACKUP_HOLD_PREFIX + self._name) is not None:
                return files
        return None

    def _copy_blobs(
        self, scheduler: Address, location: str, db: sqlite3.Connection, vanished: VanishedBlobs
    ) -> Iterator[tuple[str, str, int]]:
        """Copy the contents that the destination lacks, and yield the name, hash and size of each file of the store."""
        store = self._visible_store(location)
        contents = self._repository.contents

        def read(name: str, size: int) -> Iterator[bytes]:
            if not size:
                return iter(())
            return chunks_in(store, name) if store else self._source.blob_content(scheduler, self._name, name, size)

        def identify(name: str, size: int) -> tuple[str, str, int] | None:
            is_blob = "." not in name
            try:
                return name, name if is_blob else hash_of(read(name, size)), size
            except MissingFile:  # a sweep that began before the backup has found it unused
                return None

        def is_stored(digest: str, size: int) -> bool:
            return bool(db.execute("SELECT size FROM stored WHERE name = ?", (digest,)).fetchone() == (size,))

        def copy(name: str, digest: str, size: int) -> bool:
            chunks = copiers.interruptible(self._progress.counted(read(name, size)))
            try:
                if not copy_checked(chunks, contents, digest, digest):
                    raise Damaged(f"the blob {name} is damaged in the blob store: replace or delete that file")
            except MissingFile:
                return False
            return True

        def copy_if(is_due: bool, file: tuple[str, str, int]) -> tuple[tuple[str, str, int], bool]:
            return file, is_due and copy(*file)

        def plan() -> Iterator[tuple[bool, tuple[str, str, int]]]:
            for name, digest, size in filter(None, copiers.map(identify, db.execute("SELECT * FROM wanted"))):
                # Markers share their contents, and a bucket limits the writes to one name.
                is_first = db.execute("INSERT OR IGNORE INTO begun VALUES (?, ?)", (digest, size)).rowcount == 1
                yield is_first and not is_stored(digest, size), (name, digest, size)

        db.executemany("REPLACE INTO stored VALUES (?, ?)", contents.sizes())
        with self._progress.stage("copying blobs", int(db.execute(_NEW_BYTES).fetchone()[0])), Copiers() as copiers:
            for (name, digest, size), is_copied in copiers.map(copy_if, plan()):
                if not is_stored(digest, size):
                    if not is_copied and not copy(name, digest, size):  # the first file with this content was gone
                        continue
                    db.execute("REPLACE INTO stored VALUES (?, ?)", (digest, size))
                    self.copied_bytes += size
                vanished.on_saved(name, digest)
                yield name, digest, size

    def _carry_forward(
        self, scheduler: Address, vanished: VanishedBlobs, system: str, groups: Iterable[Group], grace: float | None
    ) -> Iterator[tuple[str, str, int]]:
        """Yield the name, hash and size of each file that the blob store has lost but the destination still has.

        It must run after `_copy_blobs`.
        """

        def lease_time(digest: str) -> float:
            return float(self._source.ask(scheduler, BackupBlobs("lease", self._name, digest))["time"])

        previous = None if grace is None else vanished.load_previous(system)
        may_have_expired = previous is None or _may_have_expired(previous, groups, grace or 0.0)
        vanished.find(lease_time, previous.time if previous else 0.0, may_have_expired)
        yield from vanished.copies()

    def _blob_lines(self, files: Iterable[tuple[str, str, int]], db: sqlite3.Connection) -> Iterator[bytes]:
        for name, digest, size in files:
            db.execute("DELETE FROM named WHERE name = ?", (name,))
            self._blobs += name == digest
            self._blob_bytes += size
            yield json.encode((name, digest, size))
        count, example = db.execute("SELECT count(*), min(name) FROM named").fetchone()
        if count:
            what = f"{count:,} of the blobs that records or runs name, such as {example}"
            self.warnings.append(f"the backup lacks {what}: they have expired or are missing from the blob store")
