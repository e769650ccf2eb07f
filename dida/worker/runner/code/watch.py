"""Detects changes to an application's files. With inotify, a check costs one system call.

Elsewhere a thread scans the files, and the caller checks only the most recently saved ones, which change most often.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from heapq import nlargest
from threading import Event, Thread

from dida.process.clock import monotonic
from dida.worker.runner.code.sources import Stamp, stamp_of

MAX_DIRECTORIES = 5000
"""The maximum number of directories that are watched. The shallowest come first."""
RECENT_FILES = 32
"""How many of the most recently modified files `changed` checks on each call, if inotify is unavailable."""
MIN_PAUSE, MAX_PAUSE = 0.5, 2.0
PAUSE_FACTOR = 20
"""The ratio of the polling thread's pause to the duration of its last scan.

The pause is clamped between `MIN_PAUSE` and `MAX_PAUSE` seconds.
"""
_EVENTS = 0x4 | 0x8 | 0x40 | 0x80 | 0x100 | 0x200 | 0x400 | 0x800
"""inotify(7): ATTRIB, CLOSE_WRITE, MOVED_FROM, MOVED_TO, CREATE, DELETE, DELETE_SELF and MOVE_SELF."""
_IS_DIRECTORY = 0x40000000
_EVENT = struct.Struct("iIII")

_libc = ctypes.CDLL(None)


def _stamp(path: str) -> Stamp | None:
    with suppress(OSError):
        return stamp_of(os.stat(path))
    return None


class Watch:
    """Watches the Python files under `roots`, and the extra `files`, for changes. Only `snapshot` is thread-safe."""

    def __init__(self, roots: Sequence[str], files: Sequence[str]) -> None:
        self._roots = roots
        self._files = files
        self._names = {os.fsencode(os.path.basename(each)) for each in files}
        self._inotify = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) if hasattr(_libc, "inotify_init1") else -1
        self._complete = self._inotify >= 0
        self.suspect = False
        """If True, the next call of `changed` rescans every file."""
        self.stamps: dict[str, Stamp] = {}
        self._recent: list[str] = []
        self._is_polling = False
        self._closed = Event()
        self._scan()

    def close(self) -> None:
        """Stop watching."""
        if self._inotify >= 0:
            os.close(self._inotify)
        self._inotify, self._complete = -1, False
        self._is_polling = False
        self._closed.set()

    def changed(self) -> list[str]:
        """Return the files that have changed since the last call."""
        if not (self._may_have_changed() or self.suspect):
            return []
        before = self.stamps
        self._scan()
        return sorted({path for path, _ in self.stamps.items() ^ before.items()})

    def _may_have_changed(self) -> bool:
        if self._complete:
            return self._has_events()
        return not self._is_polling or any(_stamp(path) != self.stamps.get(path) for path in self._recent)

    def _scan(self) -> None:
        self.stamps = self.snapshot(watching=True)
        self.suspect = False
        if self._complete or not self._roots or self._closed.is_set():
            return
        self._recent = [*self._files, *nlargest(RECENT_FILES, self.stamps, key=self.stamps.__getitem__)]
        if not self._is_polling:
            with suppress(RuntimeError):  # without a thread, `changed` scans
                Thread(target=self._poll, name="watch", daemon=True).start()
                self._is_polling = True

    def _poll(self) -> None:
        pause = MIN_PAUSE
        while not self._closed.wait(pause):
            began = monotonic()
            if self.snapshot() != self.stamps:
                self.suspect = True
            pause = min(MAX_PAUSE, max(MIN_PAUSE, PAUSE_FACTOR * (monotonic() - began)))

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
        """Return the current mtime, ctime, size and inode of each watched file, by path."""
        return {path: stamp for path in self._paths(watching) if (stamp := _stamp(path))}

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
