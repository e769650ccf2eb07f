"""The backups in a directory or a bucket.

    NAME.json        the manifest, which is written last: a backup without one does not exist
    NAME.records-N   the snapshot of storage group N
    NAME.history     the archived runs
    NAME.blobs       the files of the blob store, each with its hash and size
    NAME.open        the lease of a backup that is being written
    NAME.pruning     the lease of a process that is deleting old backups
    contents/HASH    the contents of the blob store's files, which all backups share

The records, the history and the list of blobs are JSON lines in gzip. A name is a sequence number and a random suffix,
so concurrent backups never share a file.
"""

from __future__ import annotations

import gzip
import os
import re
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from secrets import token_hex
from typing import Any, BinaryIO

import msgspec
from msgspec import Struct, field

from dida.base import decoding
from dida.base.file_modes import PRIVATE_DIRECTORY
from dida.base.fsync import sync_parents
from dida.base.ownership import Owner, make_directory
from dida.blobs.files import Directory, Files
from dida.blobs.objects import Bucket
from dida.blobs.reader import CHUNK
from dida.blobs.store import HOLD_SECONDS, is_content
from dida.errors import Damaged, StorageFull, Unavailable, UserError, plain, shown
from dida.machine.project.config import looks_like_no_directory
from dida.protocols.wire.backups import Setup
from dida.supervisor.backup.parallel import Copiers
from dida.supervisor.backup.progress import Progress

FORMAT = 1
WHAT = "backup destination"
OWN_FILE = re.compile(r"([0-9]{6,}-[0-9a-f]{6})\.(json|records-[0-9]+|history|blobs|open|pruning)")
_REFUSED_OBJECT = re.compile(r"InvalidObjectState|AccessDenied|403 Forbidden")
"""The replies with which S3 refuses a single object, for example an archived one."""


class Group(Struct, frozen=True):
    """A group of storage nodes at the time of its snapshot."""

    group: str = field(name="shard")
    replica: int
    """The lowest replica number among its members."""
    members: list[str]
    lineage: str
    records: int
    versions: int
    """The number of versions that it keeps of each record."""


class Gap(Struct, frozen=True):
    """Something that the system should have had, and that a backup could not copy."""

    kind: str
    """One of the constants in `dida.supervisor.backup.gaps`."""
    text: str
    """What the backup lacks and why, as a phrase that follows the word "lacks"."""
    files: list[str] = []
    """The names of the first of the blob store's files that it concerns."""


class Manifest(Struct, frozen=True, kw_only=True):
    """The description of a backup whose files have all been written."""

    name: str
    time: float
    """When its records were read, in seconds since 1970."""
    scheduled: float | None = None
    """The time at which the `[backup]` schedule made it due; None for a manual backup."""
    setup: Setup = Setup()
    secrets: bytes = b""
    groups: list[Group] = []
    hashes: dict[str, str] = {}
    """The SHA-256 of each of its own files, by extension."""
    runs: int = 0
    blobs: int = 0
    blob_bytes: int = 0
    vanished_blobs: int = 0
    """The number of blobs that the blob store had lost. Any copies at the destination were carried forward."""
    vanished_example: str = ""
    first_backup: str = ""
    """The name of the system's first backup here, which may have been pruned. Release 0.4 does not record it."""
    gaps: list[Gap] | None = None
    """What it lacks. It is None if that is unknown, since releases up to 0.12 do not record it."""

    @property
    def records(self) -> int:
        """The number of users' records."""
        return sum(group.records for group in self.groups)


class LostBlob(Struct, frozen=True):
    """A file of the blob store whose copy in a backup is absent, unreadable or changed."""

    name: str
    size: int
    reason: str


class _Envelope(Struct):
    format: int
    sha256: str
    manifest: msgspec.Raw


def sequence_of(name: str) -> int:
    """Return the sequence number in a backup's name."""
    return int(name.partition("-")[0])


class Repository:
    """A backup destination: a directory or a bucket. The constructor only checks the form of its location."""

    def __init__(self, place: str, owner: Owner | None = None) -> None:
        """If root creates the directory, it tries to give it to `owner`."""
        self._owner = owner
        self.files: Files
        self.contents: Files
        if "://" in place:
            self.files = Bucket(place, WHAT)
            self.contents = Bucket(f"{place.rstrip('/')}/contents", WHAT)
        elif not place or (looks_like_no_directory(place) and not os.path.isdir(place)):
            advice = "give a local or mounted directory or s3://BUCKET/PREFIX, without variables"
            raise UserError(f"invalid {WHAT} {shown(place)}: {advice}")
        else:
            place = os.path.expanduser(place)
            self.files = Directory(place, "", WHAT, is_private=True)
            self.contents = Directory(os.path.join(place, "contents"), "", WHAT, is_private=True)
        self.where = place

    def prepare(self) -> None:
        """Create the directories if they are missing."""
        for each in (self.files, self.contents):
            if isinstance(each, Directory):
                with each.errors():
                    owner = self._owner if each is self.files else None
                    make_directory(each.where, PRIVATE_DIRECTORY, parents=True, owner=owner)
                    sync_parents(each.where)

    def names(self) -> list[str]:
        """Return the names of the complete backups, oldest first."""
        if isinstance(self.files, Directory) and not os.path.isdir(self.where):
            raise UserError(f"there are no backups in {self.where}: give the directory of dida backup create")
        matches = map(OWN_FILE.fullmatch, self.files.listing())
        return sorted((it[1] for it in matches if it and it[2] == "json"), key=lambda it: (sequence_of(it), it))

    def next_name(self) -> str:
        """Return a name that sorts after those of all backups."""
        return f"{max(map(sequence_of, self.names()), default=0) + 1:06}-{token_hex(3)}"

    def is_leased(self, extension: str, own_lease: str) -> bool:
        """Return True if an unexpired lease file with this extension exists.

        The modification time of the caller's `own_lease` serves as the current time on the destination's clock.
        """
        times = self.files.listing()
        oldest = times.get(own_lease, 0.0) - HOLD_SECONDS
        return any(OWN_FILE.fullmatch(it) and it.endswith(extension) and times[it] > oldest for it in times)

    def manifest(self, name: str) -> Manifest:
        """Return the manifest of a backup. Raises Damaged."""
        try:
            envelope = decoding.decode(b"".join(_stored_chunks(self.files, f"{name}.json")), type=_Envelope)
            if envelope.format != FORMAT:
                raise Damaged(f"the backup {name} has the format of a later release")
            manifest = decoding.decode(envelope.manifest, type=Manifest)
            if sha256(envelope.manifest).hexdigest() == envelope.sha256 and manifest.name == name:
                return manifest
        except (msgspec.DecodeError, UnicodeError):
            pass
        raise Damaged(f"{self.where}/{name}.json is damaged")

    def newest_first(self, warn: Callable[[str], None] = lambda problem: None) -> Iterator[Manifest]:
        """Yield the manifests that can be read, and call `warn` for each of the others."""
        for name in reversed(self.names()):
            try:
                yield self.manifest(name)
            except Damaged as problem:
                warn(plain(problem))

    def select(self, at: str | None) -> list[str]:
        """Return a list of backup names: the one with the name or number `at`, or all of them if `at` is None.

        The oldest comes first. Raises UserError if there is no such backup, or if several have that number.
        """
        names = self.names()
        if not names:
            raise UserError(f"there are no backups in {self.where}: give the DEST of dida backup create")
        if at is None:
            return names
        matching = [name for name in names if at == name or at.lstrip("0") == str(sequence_of(name))]
        if len(matching) != 1:
            raise UserError(f"there is no backup {shown(at)} in {self.where}: give a name from dida backup list")
        return matching

    def commit(self, manifest: Manifest) -> None:
        """Write the manifest, which completes a backup. Its other files must already be written."""
        text = msgspec.json.encode(manifest)
        envelope = _Envelope(FORMAT, sha256(text).hexdigest(), msgspec.Raw(text))
        self.contents.sync()
        self.files.write(f"{manifest.name}.json", msgspec.json.encode(envelope))

    def write_lines(self, file: str, lines: Iterable[bytes]) -> str:
        """Write lines to a gzipped file of a backup, and return the file's hash."""
        digest = sha256()
        with self.files.draft() as draft:
            for chunk in filter(None, _compressed(lines)):
                digest.update(chunk)
                draft.write(chunk)
            draft.commit(file)
        return digest.hexdigest()

    def read_lines(self, file: str, having: bytes = b"") -> Iterator[Any]:
        """Yield the decoded values of a backup's gzipped file of JSON lines, or only of those that contain `having`."""
        with _opened(self.files, file) as stream, gzip.GzipFile(fileobj=stream, mode="rb") as lines:
            try:
                yield from (msgspec.json.decode(line) for line in lines if having in line)
            except (gzip.BadGzipFile, EOFError, zlib.error, msgspec.DecodeError):
                raise Damaged(f"{self.where}/{file} is damaged") from None

    def verify(self, manifest: Manifest, progress: Progress) -> None:
        """Read every byte of a backup. Raises Damaged."""
        for blob in self.missing_blobs(manifest, progress):
            raise Damaged(blob.reason)

    def missing_blobs(self, manifest: Manifest, progress: Progress, intact: set[str] | None = None) -> list[LostBlob]:
        """Read every byte of a backup, and return the blobs that it cannot restore.

        Raises Damaged if any other file of the backup is damaged. `intact` collects the hashes of verified blobs, so
        that a blob shared by several backups is read only once.
        """

        def check(files: Files, name: str, digest: str) -> None:
            if hash_of(copiers.interruptible(progress.counted(_stored_chunks(files, name)))) != digest:
                raise Damaged(f"{files.where}/{name} is damaged")

        def check_blob(name: str, digest: str, size: int) -> LostBlob | None:
            if not (is_content(name) and is_content(digest)):
                raise Damaged(f"{self.where}/{manifest.name}.blobs names a file that is not a blob")
            if not size or digest in (intact or ()):
                return None
            try:
                check(self.contents, digest, digest)
            except Damaged as problem:
                return LostBlob(name, size, plain(problem))
            if intact is not None:
                intact.add(digest)
            return None

        with progress.stage(f"verifying the backup {manifest.name}"), Copiers() as copiers:
            for extension, digest in manifest.hashes.items():
                check(self.files, f"{manifest.name}.{extension}", digest)
            missing = list(filter(None, copiers.map(check_blob, self.read_lines(f"{manifest.name}.blobs"))))
        if missing:
            self.manifest(manifest.name)  # The blobs are not to blame if the mount or the credentials have gone.
        return missing


def _compressed(lines: Iterable[bytes]) -> Iterator[bytes]:
    compressor = zlib.compressobj(level=1, wbits=31)  # the format of gzip
    for line in lines:
        yield compressor.compress(line + b"\n")
    yield compressor.flush()


class MissingFile(Damaged):
    """A file does not exist."""


@contextmanager
def _opened(files: Files, name: str) -> Iterator[BinaryIO]:
    stream = files.open(name)
    if stream is None:
        raise MissingFile(f"{files.where}/{name} is missing")
    try:
        with stream:
            yield stream
    except OSError as problem:
        raise Unavailable(f"cannot read {files.where}/{name}: {problem.strerror or problem}") from None


def chunks_in(files: Files, name: str) -> Iterator[bytes]:
    """Yield the content of a file. Raises MissingFile."""
    with _opened(files, name) as stream:
        yield from iter(lambda: stream.read(CHUNK), b"")


def _stored_chunks(files: Files, name: str) -> Iterator[bytes]:
    """Yield a backup's file in chunks. Raises Damaged if it is missing or unreadable.

    In a bucket, a file counts as unreadable only if access to it is refused. Other failures raise Unavailable.
    """
    try:
        yield from chunks_in(files, name)
    except Unavailable as problem:
        reason = plain(problem).partition(files.where)[2].partition(": ")[2] or plain(problem)
        if isinstance(files, Bucket) and not _REFUSED_OBJECT.search(reason):
            raise
        raise Damaged(f"{files.where}/{name} cannot be read ({reason})") from None


def hash_of(chunks: Iterable[bytes]) -> str:
    """Return the SHA-256 of the concatenated chunks, in hex."""
    digest = sha256()
    for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()


def copy_checked(chunks: Iterable[bytes], files: Files, name: str, expected: str) -> bool:
    """Write a file if its content has the expected hash. Return False if it does not."""
    digest = sha256()
    with files.draft() as draft:
        for chunk in chunks:
            digest.update(chunk)
            draft.write(chunk)
        if digest.hexdigest() != expected:
            return False
        draft.commit(name)
    return True


@contextmanager
def scratch_tables(*tables: str) -> Iterator[sqlite3.Connection]:
    """Yield temporary tables of names and sizes. They spill to disk, so memory does not grow with them."""
    try:
        with closing(sqlite3.connect("")) as db:
            for table in tables:
                db.execute(f"CREATE TABLE {table} (name TEXT PRIMARY KEY, size INTEGER) WITHOUT ROWID")
            yield db
    except sqlite3.OperationalError as problem:
        raise StorageFull(f"cannot write a temporary file: {problem}: free some space, or set TMPDIR") from None
