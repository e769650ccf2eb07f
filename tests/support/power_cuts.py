"""A file system that forgets whatever was not synced, directory entries included.

The code under test runs on a real temporary directory, while a recorder notes which changes it has synced. The power
is cut just before each sync and at the end, which covers the time in between too, since every unsynced change may be
lost. These rules decide what is left:

- Syncing a file keeps its content, but not its name. Syncing a directory keeps its entries, but not its own name.
- Any subset of the unsynced directory operations survives, except that those on one name keep their order.
- A rename is atomic, and syncing either of its directories keeps it.
- An unsynced file has any length between the old and the new one, and each of its sectors is old or new.

SQLite syncs from C, where the recorder cannot see it, so `_Recorder.commit` applies its syncs in their documented
order. The journal that it leaves behind is the real one, and the real SQLite rolls it back.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatch
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from attrs import Factory, evolve, frozen

SECTOR = 64
"""The bytes that reach the disk as one. It is small, so that short files tear too."""
ROOT = 0
"""The inode of the top directory."""

Entry = tuple[int, str]
"""The inode of a directory, and a name in it."""
Step = Callable[[Path, list[Any]], object]
"""Takes the top directory, and the list of what has been acknowledged so far, to which it may append."""


class Change(NamedTuple):
    """Points an entry from one inode to another. None stands for a name that does not exist."""

    entry: Entry
    old: int | None
    new: int | None


class Operation(NamedTuple):
    """An atomic operation on directories. A rename has two changes, and all others have one."""

    changes: tuple[Change, ...]
    is_synced: bool = False


class File(NamedTuple):
    synced: bytes
    written: bytes
    has_failed: bool = False
    """True after a failed sync. Linux still serves the unsynced pages, but no later sync writes them."""

    def after_sync(self) -> File:
        synced = self.synced.ljust(len(self.written), b"\0") if self.has_failed else self.written
        return self._replace(synced=synced)


@frozen
class Moment:
    """The file system at one instant. A process that is killed leaves exactly this to the next one."""

    operations: tuple[Operation, ...] = ()
    files: dict[int, File] = Factory(dict)
    links: dict[int, str] = Factory(dict)
    """The targets of symbolic links. An inode that is neither a file nor a link is a directory."""
    acknowledged: tuple[Any, ...] = ()

    def entries(self) -> dict[Entry, int]:
        entries: dict[Entry, int | None] = {}
        for operation in self.operations:
            if operation.is_synced or all(entries.get(each.entry) == each.old for each in operation.changes):
                entries.update((each.entry, each.new) for each in operation.changes)
        return {entry: inode for entry, inode in entries.items() if inode is not None}

    def paths(self) -> dict[str, int]:
        """Return the inode of each path that can be reached. Directories come before what they contain."""
        entries, paths, folders = self.entries(), {}, [("", ROOT)]
        for prefix, folder in folders:
            for (parent, name), inode in entries.items():
                if parent == folder:
                    paths[prefix + name] = inode
                    folders.append((f"{prefix}{name}/", inode))
        return paths

    def contents(self) -> dict[str, bytes | None]:
        return {
            path: self.files[inode].written if inode in self.files else None for path, inode in self.paths().items()
        }

    def after_failed_sync(self, pattern: str) -> Moment:
        """Return this moment as if syncing the files whose paths match had failed."""
        inodes = [inode for path, inode in self.paths().items() if fnmatch(path, pattern)]
        return evolve(self, files=self.files | {each: self.files[each]._replace(has_failed=True) for each in inodes})

    def power_cuts(self, dice: Random) -> Iterator[Moment]:
        """Yield what a power cut may leave: the extremes, each operation lost or kept alone, and a random mixture."""
        unsynced = [number for number, each in enumerate(self.operations) if not each.is_synced]
        yield self._without(set(unsynced), lambda file: file.synced)
        yield self._without(set(), lambda file: file.synced)
        yield self._without(set(), partial(_torn, dice))
        for number in unsynced:
            yield self._without({number}, lambda file: file.written)
            yield self._without(set(unsynced) - {number}, lambda file: file.synced)
        yield self._without({number for number in unsynced if dice.random() < 0.5}, partial(_torn, dice))

    def _without(self, lost: set[int], content_of: Callable[[File], bytes]) -> Moment:
        kept = tuple(each for number, each in enumerate(self.operations) if number not in lost)
        entries = Moment(kept).entries()
        everything = Operation(tuple(Change(entry, None, inode) for entry, inode in entries.items()), is_synced=True)
        contents = {inode: content_of(file) for inode, file in self.files.items()}
        files = {inode: File(content, content) for inode, content in contents.items()}
        return evolve(self, operations=(everything,), files=files)

    def write_to(self, root: Path) -> None:
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir()
        for path, inode in self.paths().items():
            if inode in self.files:
                with open(f"{root}/{path}", "wb", buffering=0) as file:
                    file.write(self.files[inode].written)
            elif inode in self.links:
                os.symlink(self.links[inode], f"{root}/{path}")
            else:
                os.mkdir(f"{root}/{path}")


def _torn(dice: Random, file: File) -> bytes:
    if file.synced == file.written:
        return file.synced
    versions = file.synced, file.written
    size = dice.randint(*sorted(map(len, versions)))
    sectors = (dice.choice(versions)[start : start + SECTOR].ljust(SECTOR, b"\0") for start in range(0, size, SECTOR))
    return b"".join(sectors)[:size]


class _Recorder:
    """Follows the changes to a directory, which begins as `start` describes it."""

    def __init__(self, root: Path, start: Moment) -> None:
        self.acknowledged = list(start.acknowledged)
        self.moments: list[Moment] = []
        self._root = root
        self._operations = list(start.operations)
        self._files = dict(start.files)
        self._links = dict(start.links)
        self._entries = start.entries()
        used = [change.new or ROOT for operation in start.operations for change in operation.changes]
        self._new_inodes = count(max([ROOT, *used, *start.files, *start.links]) + 1)
        self._inodes: dict[int, int] = {}
        """The model's inode for each real one."""
        self._descriptors: dict[int, int] = {}
        """They keep deleted files readable, and their inodes from being used again."""
        for path, inode in {"": ROOT, **start.paths()}.items():
            self._track(f"{root}/{path}", inode)

    def _track(self, path: str, inode: int) -> None:
        status = os.lstat(path)
        self._inodes[status.st_ino] = inode
        if stat.S_ISLNK(status.st_mode):
            self._links[inode] = os.readlink(path)
            return
        self._descriptors[inode] = os.open(path, os.O_RDONLY)
        if stat.S_ISREG(status.st_mode):
            self._files.setdefault(inode, File(b"", b""))

    def close(self) -> None:
        for descriptor in self._descriptors.values():
            os.close(descriptor)

    def _inode_of(self, path: str) -> int:
        if (real := os.lstat(path).st_ino) not in self._inodes:
            self._track(path, next(self._new_inodes))
        return self._inodes[real]

    def _changes(self) -> list[Change]:
        """Return how the directories have changed since the last call."""
        entries, folders = {}, [(str(self._root), ROOT)]
        for path, folder in folders:
            for name in sorted(os.listdir(path)):
                inode = entries[folder, name] = self._inode_of(f"{path}/{name}")
                if inode not in self._files and inode not in self._links:
                    folders.append((f"{path}/{name}", inode))
        before, self._entries = self._entries, entries
        changes = (Change(entry, before.get(entry), entries.get(entry)) for entry in before | entries)
        return [each for each in changes if each.old != each.new]

    def look(self) -> None:
        """Note the entries that were created or removed, each as an operation of its own."""
        self._operations += (Operation((change,)) for change in self._changes())

    def rename(self, real: Callable[..., None], *arguments: Any) -> None:
        self.look()
        real(*arguments)
        self._operations.append(Operation(tuple(self._changes())))

    def _read(self, inode: int) -> None:
        descriptor = self._descriptors[inode]
        content = os.pread(descriptor, os.fstat(descriptor).st_size, 0)
        self._files[inode] = self._files[inode]._replace(written=content)

    def catch_up(self) -> None:
        self.look()
        for inode in self._files.keys() & self._entries.values():
            self._read(inode)

    def note_moment(self) -> None:
        moment = Moment(tuple(self._operations), dict(self._files), dict(self._links), tuple(self.acknowledged))
        if [moment] != self.moments[-1:]:
            self.moments.append(moment)

    def sync(self, descriptor: int) -> None:
        self.catch_up()
        inode = self._inodes.get(os.fstat(descriptor).st_ino)
        if inode is not None:
            self._sync(inode)

    def _sync(self, inode: int) -> None:
        self.note_moment()
        if inode in self._files:
            self._files[inode] = self._files[inode].after_sync()
        for number, operation in enumerate(self._operations):
            if not operation.is_synced and any(change.entry[0] == inode for change in operation.changes):
                self._operations[number] = Operation(operation.changes, is_synced=True)

    def commit(self, database: str, real: Callable[[], Any], syncs: bool) -> Any:
        """SQLite syncs its journal, the directory and then the database. It does not sync the journal's removal."""
        self.catch_up()
        if not os.path.exists(f"{database}-journal"):
            return real()
        journal, folder, file = map(self._inode_of, (f"{database}-journal", os.path.dirname(database), database))
        result = real()
        self._read(journal)
        if syncs:
            self._sync(journal)
            self._sync(folder)
        self._read(file)
        if syncs:
            self._sync(file)
        self.look()
        return result

    def unlink(self, real: Callable[..., None], *arguments: Any, **options: Any) -> None:
        self.look()
        real(*arguments, **options)
        self.look()

    def rolled_back(self, database: str) -> None:
        """SQLite has played back a journal. It has synced the database before it removed that."""
        file = self._inode_of(database)
        self._read(file)
        self._sync(file)
        self.look()


@contextmanager
def _recording(root: Path, start: Moment) -> Iterator[_Recorder]:
    recorder = _Recorder(root, start)

    class Connection(sqlite3.Connection):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self._path = str(arguments[0]).removeprefix("file://").partition("?")[0]
            self._found_journal = os.path.exists(f"{self._path}-journal")

        def execute(self, statement: str, *parameters: Any) -> Any:
            run = partial(super().execute, statement, *parameters)
            if statement == "COMMIT":
                (level,) = super().execute("PRAGMA synchronous").fetchone()
                return recorder.commit(self._path, run, syncs=level > 0)
            result = run()
            if self._found_journal and not os.path.exists(f"{self._path}-journal"):
                self._found_journal = False
                recorder.rolled_back(self._path)
            return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", recorder.sync)
        patch.setattr(os, "fdatasync", recorder.sync, raising=False)
        patch.setattr(os, "rename", partial(recorder.rename, os.rename))
        patch.setattr(os, "replace", partial(recorder.rename, os.replace))
        patch.setattr(os, "unlink", partial(recorder.unlink, os.unlink))
        patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Connection))
        try:
            yield recorder
        finally:
            recorder.close()


class Disk:
    """Runs steps in a directory, and cuts the power during them."""

    def __init__(self, folder: Path, seed: int = 0) -> None:
        self._root = folder.resolve() / "disk"
        self._dice = Random(seed)
        self._checked: set[Any] = set()

    def prepare(self, step: Step) -> Moment:
        """Return what a step leaves in an empty directory, with all of it synced."""
        return self.record(step, Moment())[-1]._without(set(), lambda file: file.written)

    def record(self, step: Step, start: Moment) -> list[Moment]:
        """Run a step, and return the moment before each of its syncs and the one at its end."""
        start.write_to(self._root)
        with _recording(self._root, start) as recorder:
            step(self._root, recorder.acknowledged)
            recorder.catch_up()
            recorder.note_moment()
        return recorder.moments

    def interrupt(self, step: Step, check: Step, start: Moment | None = None) -> list[Moment]:
        """Cut the power at every moment of a step, and call `check` on whatever that may leave. Return the moments."""
        moments = self.record(step, start or Moment())
        self.cut_power(moments, check)
        return moments

    def cut_power(self, moments: list[Moment], check: Step) -> None:
        for moment in moments:
            for left in moment.power_cuts(self._dice):
                self._check(check, left)

    def after_crashes(self, moments: list[Moment], number: int) -> list[Moment]:
        """Return a sample of what power cuts leave at those moments, as the start for a second crash."""
        return [self._dice.choice(list(each.power_cuts(self._dice))) for each in self._dice.sample(moments, number)]

    def _check(self, check: Step, left: Moment) -> None:
        contents = left.contents()
        key = (check, frozenset(contents.items()), left.acknowledged)
        if key in self._checked:
            return
        self._checked.add(key)
        left.write_to(self._root)
        with pytest.MonkeyPatch.context() as patch:  # real syncs would only cost time
            patch.setattr(os, "fsync", lambda descriptor: None)
            patch.setattr(os, "fdatasync", lambda descriptor: None, raising=False)
            try:
                check(self._root, list(left.acknowledged))
            except Exception as problem:
                sizes = {path: None if content is None else len(content) for path, content in sorted(contents.items())}
                problem.add_note(f"acknowledged: {left.acknowledged}\nsizes of the files after the power cut: {sizes}")
                raise
