"""The process that writes the log of a storage node, so that a sync never waits for the node's Python, nor the reverse.

    python -m dida.storage.disk.writer FOLDER MARK END

The node sends batches over its standard input, each with a header, and gets a line for each when it is written, or
synced if it asked for that. The first one is what the log had beyond `MARK`, and may never have reached the disk. The
process ends with the node. It keeps the folder's lock until then.

It imports little: a node is not ready before it has started.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct

from dida.base.file_modes import private
from dida.storage.disk.log import SEGMENT, Found, Log, segments

HEADER = Struct("<I?")
"""Length of a batch, and whether it is synced."""
RESERVE = "reserve"
RESERVED = 2**26
"""Its size, in bytes; on a small disk it is an eighth."""
IDLE = 100
"""Milliseconds without a batch after which the log gets an empty frame, whose mark covers the last one."""
FAILED = 74
"""Exit status when the disk has failed: nothing that was not synced may be believed."""


def ignored_signals() -> tuple[int, ...]:
    """Return the signals that are meant for the node, which starts this process with them blocked."""
    return signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1


def main(words: Sequence[str]) -> int:
    """Write until the node ends."""
    folder, mark, end = Path(words[0]), int(words[1]), int(words[2])
    for number in ignored_signals():
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ignored_signals())
    try:
        _write(folder, mark, end)
    except OSError as problem:
        _say(f"failed {problem.strerror or problem}")
        return FAILED
    return 0


def _write(folder: Path, mark: int, end: int) -> None:
    log: Log | None = None
    reserve = _Reserve(folder)
    checkpoints = _Checkpoints(folder)
    batches = select.poll()  # a process that waits in `read` is also woken when the node has read what it was sent
    batches.register(sys.stdin, select.POLLIN)
    while batches.poll() and (header := _read(HEADER.size)):
        length, synced = HEADER.unpack(header)
        content = _read(length)
        if content is None:
            break
        if log is None:
            log = Log(folder, Found(beyond=content, mark=mark, end=end), on_full=reserve.use)
        else:
            if content or (synced and log.mark == log.end and reserve.is_unused):  # a trial sync needs something to do
                log.write(content)
            if synced or log.full:
                log.sync()
        _say("done")
        if word := reserve.look():
            _say(word)
        if note := checkpoints.look(log.start, is_trial=not content):
            _say(note)
        if log.unmarked and not batches.poll(IDLE):
            log.write(b"")
        while checkpoints.is_running and not batches.poll(IDLE):  # an idle node must not keep a backlog for good
            if note := checkpoints.look(log.start, is_trial=False):
                _say(note)
    if log is not None and log.unmarked:
        log.write(b"")


def _read(length: int) -> bytes | None:
    """Return so many bytes; None if the node has ended: nobody depends on what is missing then."""
    try:
        data = sys.stdin.buffer.read(length)
    except ConnectionError:
        return None
    return data if len(data) == length else None


def _say(text: str) -> None:
    with suppress(ConnectionError):
        os.write(1, f"{text}\n".encode())


def reserve_size(folder: Path) -> int:
    """Return the bytes of the reserve on a folder's disk."""
    space = os.statvfs(folder)
    return min(RESERVED, space.f_blocks * space.f_frsize // 8)


class _Reserve:
    """Room on the disk that is used when there is no other. Then the node takes no more writes, until there is."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path = folder / RESERVE
        self._size = reserve_size(folder)
        self._there = self._path.exists()
        self._was = True

    @property
    def is_unused(self) -> bool:
        """True unless the disk is full."""
        return self._there

    def use(self) -> bool:
        """Give the room free; return False if that was done before."""
        if not self._there:
            return False
        self._path.unlink(missing_ok=True)
        self._there = False
        return True

    def look(self) -> str:
        """Return "full" or "room" when that has changed."""
        if not self._there:
            self._take()
        word = "" if self._there == self._was else "room" if self._there else f"full {2 * self._size // 2**20}"
        self._was = self._there
        return word

    def _take(self) -> None:
        space = os.statvfs(self._folder)
        if space.f_bavail * space.f_frsize < 2 * self._size:
            return
        try:
            with open(self._path, "wb", opener=private) as file:
                if hasattr(os, "posix_fallocate"):
                    os.posix_fallocate(file.fileno(), 0, self._size)
                else:
                    file.write(bytes(self._size))
            self._there = True
        except OSError:
            self._path.unlink(missing_ok=True)


class _Checkpoints:
    """Starts the processes that take full segments into the checkpoint, one at a time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen = -1
        self._has_failed = False
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        """True until `look` has seen the last process end."""
        return self._process is not None

    def look(self, start: int, is_trial: bool) -> str:
        """The node writes to the segment that begins at `start`. Return a note for its log, or an empty string.

        What has failed is tried again with the next segment, and with a trial, which is an empty batch: the node
        sends these as long as the disk is full.
        """
        note = ""
        if self._process is not None:
            if self._process.poll() is None:
                return ""
            assert self._process.stderr is not None
            lines = self._process.stderr.read().decode(errors="replace").splitlines()
            if self._process.returncode == os.EX_DATAERR:
                note = f"rot {lines[-1]}"
            elif self._process.returncode:
                note = f"note the log could not be shortened: {lines[-1] if lines else self._process.returncode}"
                self._has_failed = True
            self._process = None
        if start != self._seen or (is_trial and self._has_failed):
            self._seen, self._has_failed = start, False
            if start - segments(self._folder)[0] >= SEGMENT:
                command = [sys.executable, "-m", "dida.storage.disk.checkpoint", str(self._folder), str(start)]
                self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE)  # noqa: S603
        return note


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
