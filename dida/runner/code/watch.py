"""Notices that an application's files have changed, in one system call where the kernel has inotify."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress

from dida.runner.code.sources import Stamp, stamp_of

MAX_DIRECTORIES = 5000
"""The most directories that are watched, the nearest ones."""
_EVENTS = 0x4 | 0x8 | 0x40 | 0x80 | 0x100 | 0x200 | 0x400 | 0x800
"""inotify(7): ATTRIB, CLOSE_WRITE, MOVED_FROM, MOVED_TO, CREATE, DELETE, DELETE_SELF and MOVE_SELF."""
_IS_DIRECTORY = 0x40000000
_EVENT = struct.Struct("iIII")

_libc = ctypes.CDLL(None)


class Watch:
    """The Python files under some roots, and some other `files`. Only `snapshot` may be called from other threads."""

    def __init__(self, roots: Sequence[str], files: Sequence[str]) -> None:
        self._roots = roots
        self._files = files
        self._names = {os.fsencode(os.path.basename(each)) for each in files}
        self._inotify = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) if hasattr(_libc, "inotify_init1") else -1
        self._complete = self._inotify >= 0
        self.suspect = False
        """Set it to have the next `changed` look at every file."""
        self.stamps = self.snapshot(watching=True)

    def close(self) -> None:
        """Stop watching."""
        if self._inotify >= 0:
            os.close(self._inotify)
        self._inotify, self._complete = -1, False

    def changed(self) -> list[str]:
        """Return the files that have changed since the last call."""
        if self._complete and not (self._has_events() or self.suspect):
            return []
        self.suspect, before, self.stamps = False, self.stamps, self.snapshot(watching=True)
        return sorted({path for path, _ in self.stamps.items() ^ before.items()})

    def _has_events(self) -> bool:
        found = False
        with suppress(BlockingIOError):
            while data := os.read(self._inotify, 65536):
                offset = 0
                while offset < len(data):
                    _, mask, _, size = _EVENT.unpack_from(data, offset)
                    offset += _EVENT.size + size
                    name = data[offset - size : offset].rstrip(b"\0")
                    found |= not name or name.endswith(b".py") or name in self._names or bool(mask & _IS_DIRECTORY)
        return found

    def snapshot(self, watching: bool = False) -> dict[str, Stamp]:
        """Return the stamps of all files as they are now."""
        stamps = {}
        for path in self._paths(watching):
            with suppress(OSError):
                stamps[path] = stamp_of(os.stat(path))
        return stamps

    def _paths(self, watching: bool) -> Iterator[str]:
        for path in self._files:
            self._watch(os.path.dirname(os.path.realpath(path)), watching)
            yield path
        waiting = list(self._roots)
        seen = set(map(os.path.realpath, waiting))
        for directory in waiting:
            self._watch(directory, watching)  # first, so that no change falls between the two
            with suppress(OSError), os.scandir(directory) as found:
                entries = {each.name: each for each in found if each.name[0] != "."}
                for name, entry in () if "pyvenv.cfg" in entries or "conda-meta" in entries else entries.items():
                    if name.endswith(".py"):
                        self._watch(os.path.dirname(os.path.realpath(entry)), watching and entry.is_symlink())
                        yield entry.path
                    elif name not in ("__pycache__", "node_modules") and entry.is_dir():
                        real = os.path.realpath(entry) if entry.is_symlink() else entry.path
                        if real not in seen and len(waiting) < MAX_DIRECTORIES:
                            seen.add(real)
                            waiting.append(entry.path)

    def _watch(self, directory: str, watching: bool) -> None:
        if watching and self._complete and _libc.inotify_add_watch(self._inotify, os.fsencode(directory), _EVENTS) < 0:
            self._complete = not os.access(directory, os.R_OK)  # else the user's limit on watches is reached
