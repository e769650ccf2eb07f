"""The child process that writes and syncs a storage node's log, so that the node and its syncs never block each other.

    python -m dida.storage.disk.writer FOLDER MARK END

The node sends batches to the writer's standard input, each with a header. The writer answers each with a line once it
is written, or synced if the node asked for that. The first batch is what the log had beyond `MARK`, which may never
have reached the disk. The process holds the folder's lock, and exits with the node.

It imports little, because the node is not ready until the writer has started.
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
from dida.storage.disk.log import SEGMENT_BYTES, Found, Log, segments

HEADER = Struct("<I?")
"""The layout of a batch's header: its length, and whether to sync it."""
RESERVE_FILE = "reserve"
MAX_RESERVE_BYTES = 2**26
"""The size in bytes of the reserve file, which is deleted to free space when the disk fills up.

On a small disk, the file takes an eighth of the disk instead.
"""
IDLE_MILLISECONDS = 100
"""The idle time after which the writer appends an empty frame to the log.

The empty frame records that the previous frame has been synced.
"""
FAILED = 74
"""The exit status after a disk failure. Data that was not synced by then cannot be trusted."""


def ignored_signals() -> tuple[int, ...]:
    """Return the signals that the writer ignores, since they are meant for the node.

    The node starts the writer with them blocked.
    """
    return signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1


def main(words: Sequence[str]) -> int:
    """Write the batches from standard input to the log until the node exits. Return the exit status."""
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
        if log.unmarked and not batches.poll(IDLE_MILLISECONDS):
            log.write(b"")
        while checkpoints.is_running and not batches.poll(
            IDLE_MILLISECONDS
        ):  # an idle node must not keep a backlog for good
            if note := checkpoints.look(log.start, is_trial=False):
                _say(note)
    if log is not None and log.unmarked:
        log.write(b"")


def _read(length: int) -> bytes | None:
    """Read `length` bytes from the node, or return None if the node has exited.

    An incomplete batch is safe to drop, since it was never acknowledged.
    """
    try:
        data = sys.stdin.buffer.read(length)
    except ConnectionError:
        return None
    return data if len(data) == length else None


def _say(text: str) -> None:
    with suppress(ConnectionError):
        os.write(1, f"{text}\n".encode())


def reserve_size(folder: Path) -> int:
    """Return the size in bytes of the reserve file, which is deleted to free space when `folder`'s disk fills up."""
    space = os.statvfs(folder)
    return min(MAX_RESERVE_BYTES, space.f_blocks * space.f_frsize // 8)


class _Reserve:
    """A file that sets disk space aside, and is deleted when the disk fills up.

    The node then refuses writes until the file can be created again.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path = folder / RESERVE_FILE
        self._size = reserve_size(folder)
        self._exists = self._path.exists()
        self._existed_at_last_check = True

    @property
    def is_unused(self) -> bool:
        """True if the reserve file exists, so the disk does not count as full."""
        return self._exists

    def use(self) -> bool:
        """Delete the reserve file to free its space. Return False if it is already gone."""
        if not self._exists:
            return False
        self._path.unlink(missing_ok=True)
        self._exists = False
        return True

    def look(self) -> str:
        """Recreate the reserve file if it is missing and fits, and return a status line for the node.

        The line is "room" if the file is back, and empty if nothing has changed. If the file has gone, the line is
        "full N", where N is the free space in MiB that is needed to recreate it.
        """
        if not self._exists:
            self._take()
        word = (
            ""
            if self._exists == self._existed_at_last_check
            else "room"
            if self._exists
            else f"full {2 * self._size // 2**20}"
        )
        self._existed_at_last_check = self._exists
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
            self._exists = True
        except OSError:
            self._path.unlink(missing_ok=True)


class _Checkpoints:
    """Starts the processes that merge full log segments into the checkpoint, one at a time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen = -1
        self._has_failed = False
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        """True from the start of a checkpoint process until `look` sees it exit."""
        return self._process is not None

    def look(self, start: int, is_trial: bool) -> str:
        """Poll the checkpoint process, and start one if it is due. Return a failure message, or "".

        `start` is the position of the segment being written. A failed checkpoint is retried when a new segment begins,
        or if `is_trial` is True. That flag marks an empty batch, which the node keeps sending while the disk is full.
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
            if start - segments(self._folder)[0] >= SEGMENT_BYTES:
                command = [sys.executable, "-m", "dida.storage.disk.checkpoint", str(self._folder), str(start)]
                self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE)  # noqa: S603
        return note


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
