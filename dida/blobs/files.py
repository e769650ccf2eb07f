"""The interface of a blob store's backend (`Files`), and its implementation for a directory. All calls block."""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from math import inf
from typing import Any, BinaryIO, Protocol

from dida.base.disk_space import is_nearly_full
from dida.base.file_modes import GROUP_DIRECTORY, private
from dida.base.fsync import sync_file, sync_folder, sync_parents
from dida.base.ownership import is_root, make_directory, make_empty_file, open_file
from dida.blobs.references import BLOB_SETTING_ADVICE
from dida.blobs.stalls import stalls
from dida.errors import StorageFull, Unavailable

PARTIAL_PREFIX = "partial-"
"""The name prefix of files that are still being written."""
MARKER = "dida-blobs"
"""The name of the file with a blob directory's random id.

A process compares the id to verify that it sees the same directory as the scheduler.
"""
LAST_STORE = "blob-store"
"""The name of the file in a scheduler's data directory that holds the path of the blob store it last used."""
HEADROOM_BYTES = 256 * 2**20
"""The bytes of disk space that blobs must leave free, or a quarter of the disk if that is less.

Records and logs often share the disk.
"""
SPARE_INODES = 10_000
"""The number of inodes that blobs must leave free, or a quarter of all inodes if that is fewer.

Small blobs use up inodes first, and the garbage collection needs a free one to delete a blob.
"""
IO_CHUNK_BYTES = 4 * 2**20
"""The chunk size of writes and streamed reads, in bytes. Free space is checked before each chunk is written."""
MTIME_RESOLUTION_SECONDS = 1.0
"""The maximum number of seconds by which a backend rounds a file's modification time down."""


class AccessDenied(Unavailable):
    """This account lacks the permission for an operation on the directory, or the directory is read-only."""


class Draft(Protocol):
    """A file that is being written, and gets its name only when it is committed."""

    def write(self, data: bytes, /) -> object:
        """Append data to the file."""

    def commit(self, name: str) -> None:
        """Publish the file under `name`, atomically and durably."""


class Files(Protocol):
    """A flat collection of named files, such as a directory or an S3 bucket.

    A write is visible to all readers once it returns. Methods raise DidaError.
    """

    where: str
    """The path or URL, as the user has given it."""

    def draft(self) -> AbstractContextManager[Draft]:
        """Begin a file, which is discarded unless it is committed."""

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""

    def touch(self, name: str) -> None:
        """Create a file, or set its time to now. That need not survive a power loss."""

    def refresh(self, name: str) -> None:
        """Do a best-effort `touch`, which tries only once, and may skip a file that was just touched."""

    def touched(self, name: str) -> float:
        """Return the exact time of a file's last `touch`, by the writer's clock if possible, or 0 if it is missing."""

    def sync(self) -> None:
        """Make sure that files which other writers have just committed are durable."""

    def open(self, name: str) -> BinaryIO | None:
        """Return a seekable stream, whose reads may raise OSError; None if there is no such file."""

    def read_range(self, name: str, start: int, count: int) -> bytes | None:
        """Return up to `count` bytes of a file from `start`, or None if there is no such file. Raises OSError too."""

    def modified(self, name: str) -> float | None:
        """Return a file's time by the store's clock, in seconds since 1970; None if there is no such file."""

    def listing(self) -> dict[str, float]:
        """Return the modification time of each file, by name."""

    def sizes(self) -> Iterator[tuple[str, int]]:
        """Yield the name and size of each file, without holding them all in memory."""

    def delete(self, name: str) -> None:
        """Remove a file if it exists."""


def prepare_directory(path: str) -> str:
    """Initialize a directory as a blob store if it is not one yet, and return its id. Raises DidaError."""
    directory = Directory(path, "")
    with directory.errors():
        make_directory(path, GROUP_DIRECTORY, parents=True)
        if not os.path.exists(marker := os.path.join(path, MARKER)):
            sync_parents(path)
            directory.write(name := PARTIAL_PREFIX + os.urandom(8).hex(), os.urandom(8).hex().encode())
            try:
                os.link(os.path.join(path, name), marker)  # of several schedulers, the first one wins
            except FileExistsError:
                pass
            except OSError:  # not every file system has links
                os.replace(os.path.join(path, name), marker)
            directory.delete(name)
            directory.sync()
        return directory.found_id()


def check_mounted(path: str) -> None:
    """Raise Unavailable if a previously used blob directory lacks its marker file, as after an unmount."""
    marker = os.path.join(path, MARKER)
    if not os.path.exists(marker):
        raise Unavailable(
            f"the blob store {path} is empty or missing: mount it, or restore it with dida recover; to go on without"
            f" its blobs, write any word into {marker}"
        )


def check_same_store(data: str, place: str) -> None:
    """Raise Unavailable if the scheduler's previous blob directory is no longer mounted.

    `place` is the configured store, and is checked only if the scheduler also used it last time. `data` is the
    scheduler's data directory.
    """
    with suppress(OSError), open(os.path.join(data, LAST_STORE), "rb") as last:
        if "://" not in place and os.fsdecode(last.read()) == os.path.abspath(place):
            check_mounted(place)


def _headroom(space: os.statvfs_result) -> int:
    """Return how many bytes blobs must leave free on a file system, or 0 if it reports no size."""
    return min(HEADROOM_BYTES, space.f_blocks * space.f_frsize // 4)


class Directory:
    """Implements `Files` for a directory.

    If `id` is not empty, operations first check that the directory's marker file contains that id.
    """

    def __init__(self, path: str, id: str, what: str = "blob store", is_private: bool = False) -> None:
        """`what` describes the directory in error messages. `is_private` makes new files owner-only."""
        self.where = path
        self._what = what
        self._opener = private if is_private else None
        self._id = id

    def found_id(self) -> str:
        """Return the id in the directory's marker file, or an empty string if there is none."""
        with suppress(FileNotFoundError, NotADirectoryError), open(self._path(MARKER), errors="replace") as marker:
            return marker.read(100).strip()
        return ""

    def noted(self, size: int = 0) -> AbstractContextManager[None]:
        """Track a blocking call that transfers `size` bytes, so that the node's status can report it if it hangs."""
        return stalls.call(f"the {self._what} {self.where}", size)

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Guard a file operation: track it for hangs, check the directory's id, and turn OSError into DidaError."""
        with self.noted(), self._translated():
            self._check_id()
            yield

    def _check_id(self) -> None:
        if self._id and (found := self.found_id()) != self._id:
            restored = "; if you have just restored it, run dida restart" * bool(found)
            raise Unavailable(
                f"this machine does not see the blob store {self.where}: mount that directory here, connect"
                f" through the gateway, or {BLOB_SETTING_ADVICE} to an object store{restored}"
            )

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except OSError as problem:
            if problem.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise StorageFull(f"the disk of the {self._what} {self.where} is full: free some space") from None
            why = (problem.strerror or str(problem)).lower()
            kind = AccessDenied if problem.errno in (errno.EACCES, errno.EPERM, errno.EROFS) else Unavailable
            raise kind(f"cannot use the {self._what} {self.where}: {why}") from None

    def room(self) -> float:
        """Return how many more bytes blobs may use, or infinity if the file system reports no size."""
        with self.errors():
            space = os.statvfs(self.where)
        return max(0, space.f_bavail * space.f_frsize - _headroom(space)) if space.f_blocks else inf

    def is_nearly_full(self) -> bool:
        """Return True if little of the disk is left for blobs."""
        with self.errors():
            space = os.statvfs(self.where)
        return is_nearly_full(self.room(), space.f_blocks * space.f_frsize)

    def check_room(self, size: int) -> None:
        """Raise StorageFull if writing `size` more bytes would leave too little free space, or if inodes are low.

        Space is checked only if the directory has an `id` or is private, and inodes only if it has an `id`. Nothing is
        checked on Windows.
        """
        if not hasattr(os, "statvfs"):  # Windows, where no node needs the headroom
            return
        space = os.statvfs(self.where)
        headroom = _headroom(space)
        if (self._id or self._opener) and headroom and space.f_bavail * space.f_frsize - size < headroom:
            raise StorageFull(
                f"the disk of the {self._what} {self.where} is full, but for the {headroom >> 20} MiB that blobs leave"
                " free: free some space, or delete runs"
            )
        if self._id and 0 < space.f_favail < min(SPARE_INODES, space.f_files // 4):  # some file systems always say 0
            raise StorageFull(
                f"the disk of the blob store {self.where} is running out of inodes: delete some files, or delete runs"
            )

    def _path(self, name: str) -> str:
        return os.path.join(self.where, name)

    @contextmanager
    def draft(self) -> Iterator[Draft]:
        with self.errors():
            path = self._path(PARTIAL_PREFIX + os.urandom(8).hex())
            file = open(path, "xb", opener=self._opener or open_file)  # noqa: SIM115 - closing it may fail too
        try:
            with self.noted():
                self._hand_over(file)
            yield _Draft(self, file)
        finally:
            with self.noted():
                with suppress(OSError):
                    file.close()
                with suppress(OSError):
                    os.unlink(file.name)

    def _hand_over(self, file: BinaryIO) -> None:
        """As root, try to give a new blob to the account that created the store, since root's umask could hide it."""
        if self._id and is_root():
            with suppress(OSError):  # root may lack that right, as on NFS
                os.fchown(file.fileno(), os.lstat(self._path(MARKER)).st_uid, -1)

    def write(self, name: str, data: bytes) -> None:
        with self.draft() as draft:
            draft.write(data)
            draft.commit(name)

    def touch(self, name: str) -> None:
        with self.errors():
            try:
                make_empty_file(self._path(name))
            except PermissionError:  # another user has created it
                self.write(name, b"")

    def refresh(self, name: str) -> None:
        self.touch(name)

    def touched(self, name: str) -> float:
        return self.modified(name) or 0.0

    def sync(self) -> None:
        with self.errors():
            sync_folder(self.where)

    def open(self, name: str) -> BinaryIO | None:
        with self.errors(), suppress(FileNotFoundError):
            return io.BufferedReader(_NotedFile(self._path(name), self))
        return None

    def read_range(self, name: str, start: int, count: int) -> bytes | None:
        if (stream := self.open(name)) is None:
            return None
        with stream:
            stream.seek(start)
            return stream.read(count)

    def modified(self, name: str) -> float | None:
        with self.errors(), suppress(FileNotFoundError):
            return os.stat(self._path(name)).st_mtime
        return None

    def listing(self) -> dict[str, float]:
        times = {}
        with self.errors(), os.scandir(self.where) as entries:
            for entry in entries:
                stalls.on_progress()
                with suppress(FileNotFoundError):
                    times[entry.name] = entry.stat().st_mtime
        return times

    def sizes(self) -> Iterator[tuple[str, int]]:
        with self.errors():
            entries = os.scandir(self.where)
        with self._translated(), entries:
            yield from iter(lambda: self._next_size(entries), None)

    def _next_size(self, entries: Iterator[os.DirEntry[str]]) -> tuple[str, int] | None:
        with self.noted():
            for entry in entries:
                with suppress(FileNotFoundError):
                    return entry.name, entry.stat().st_size
        return None

    def delete(self, name: str) -> None:
        with self.errors(), suppress(FileNotFoundError):
            os.unlink(self._path(name))


class _NotedFile(io.FileIO):
    """A file whose reads are tracked, so that a hanging one is reported."""

    def __init__(self, path: str, directory: Directory) -> None:
        super().__init__(path)
        self._directory = directory

    def readinto(self, buffer: Any, /) -> int | None:
        piece = memoryview(buffer).cast("B")[:IO_CHUNK_BYTES]
        with self._directory.noted(len(piece)):
            return super().readinto(piece)

    def readall(self) -> bytes:
        with self._directory.noted():
            stalls.on_progress(os.fstat(self.fileno()).st_size)
            return super().readall()


class _Draft:
    def __init__(self, directory: Directory, file: BinaryIO) -> None:
        self._directory = directory
        self._file = file

    def write(self, data: bytes, /) -> None:
        with self._directory.errors():
            for start in range(0, len(data), IO_CHUNK_BYTES):
                stalls.on_progress(min(IO_CHUNK_BYTES, len(data) - start))
                self._directory.check_room(len(data) - start)
                self._file.write(memoryview(data)[start : start + IO_CHUNK_BYTES])

    def commit(self, name: str) -> None:
        with self._directory.errors():
            stalls.on_progress(self._file.tell())  # none of it may have reached the disk yet
            self._file.flush()
            sync_file(self._file.fileno())
            self._file.close()  # Windows cannot rename an open file
            os.replace(self._file.name, os.path.join(self._directory.where, name))
        self._directory.sync()
