"""A node's log file: opened for appending, rotated by size, with a bounded number of older files.

All nodes use it, however they were started. The descriptor stays the same when the file changes, so no thread writes
into a closed one. Standard output and standard error follow the log if they are the same file.

Only a regular file is rotated. A symbolic link to it stays in place, and so does a FIFO, a device or /dev/stdout.
"""

from __future__ import annotations

import json
import os
import re
import stat
from contextlib import suppress
from threading import Lock
from typing import Any

from twisted.logger import (
    FileLogObserver,
    ILogObserver,
    LogEvent,
    Logger,
    formatEvent,
    formatEventAsClassicLogText,
    formatTime,
)

from dida.base.file_modes import PRIVATE_FILE, is_open_at, is_regular_file, is_stream, private_log
from dida.base.ownership import Owner, open_file
from dida.base.text import escape_controls
from dida.errors import UserError
from dida.machine.pcs.log_folder import KEPT_LOGS

LOG_FORMATS = ("text", "json")
LOG_SIZE = 5_000_000
"""Size at which a log file is rotated, in bytes."""
STREAMS = (1, 2)
FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC

_log = Logger()


def log_format(text: str) -> str:
    """Validate and return the value of `--log-format`."""
    if text not in LOG_FORMATS:
        raise UserError(f"unknown format {text!r}: write {' or '.join(LOG_FORMATS)}")
    return text


def observer(out: Any, node: str, form: str) -> ILogObserver:
    """Return a log observer that writes the events of `node` to `out`, as text or as one JSON object per line."""
    if form == "text":
        return FileLogObserver(out, lambda event: escape_controls(formatEventAsClassicLogText(event) or ""))

    def line(event: LogEvent) -> str:
        fields: dict[str, Any] = {
            "time": formatTime(event["log_time"], "%Y-%m-%dT%H:%M:%S.%f%z"),
            "level": event["log_level"].name if event.get("log_level") is not None else "info",
            "node": node,
            "event": formatEvent(event),
            **{name: event[name] for name in ("run", "position", "operator") if name in event},
        }
        if "log_failure" in event:
            fields["traceback"] = event["log_failure"].getTraceback()
        text = json.dumps(fields, ensure_ascii=False, default=str)  # escapes only the controls below 0x20
        return re.sub(r"[\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text) + "\n"

    return FileLogObserver(out, line)


class NodeLog:
    """A rotating log file, to which any thread may write. Raises OSError if `path` cannot be opened."""

    def __init__(self, path: str, size: int = LOG_SIZE, kept: int = KEPT_LOGS, owner: Owner | None = None) -> None:
        self.path = os.path.abspath(path)
        self._size = size
        self._kept = kept
        self._changing = Lock()
        self._mine = True
        self._rotation_failed = False
        self._descriptor = open_file(self.path, FLAGS, PRIVATE_FILE, owner)

    def fileno(self) -> int:
        """Return the descriptor of the file."""
        return self._descriptor

    def write(self, text: str) -> None:
        """Append text, after rotating the file if it is full. Text that exceeds a whole file's size is truncated.

        If writing fails, as on a full disk, the text is silently lost.
        """
        data = text.encode(errors="backslashreplace")
        if len(data) > self._size:
            data = data[: self._size] + b"\n(%d bytes left out)\n" % (len(data) - self._size)
        try:
            if (length := os.fstat(self._descriptor).st_size) and length + len(data) > self._size:
                self.rotate()
            while data:
                data = data[os.write(self._descriptor, data) :]
        except OSError:
            return  # a full disk: it cannot be logged, and the node goes on

    def flush(self) -> None:
        """Do nothing: each write goes to the file at once."""

    def reopen(self) -> None:
        """Open the file by its name again, as it may have been renamed or removed."""
        if is_stream(self.path):  # in a daemon, /dev/stdout has become the null device
            return
        is_new = not os.path.exists(self.path)  # otherwise logrotate has made it, with the mode that it was told
        try:
            new = private_log(self.path, FLAGS)
        except OSError as problem:
            _log.error("cannot reopen {path}: {problem}", path=self.path, problem=problem.strerror)
            return
        try:
            old = os.fstat(self._descriptor)
            if is_new and stat.S_ISREG(old.st_mode) and stat.S_ISREG(os.fstat(new).st_mode):
                with suppress(PermissionError):  # logrotate has just created it for another owner
                    os.fchmod(new, stat.S_IMODE(old.st_mode))
            moved = [stream for stream in STREAMS if is_open_at(stream, old)]
            for descriptor in (self._descriptor, *moved):
                os.dup2(new, descriptor, inheritable=descriptor in STREAMS)
        finally:
            os.close(new)

    def rotate(self) -> None:
        """Begin a new file; rename the older ones, and remove the oldest."""
        if is_stream(self.path):
            return
        if not self._mine or not self._changing.acquire(blocking=False):
            return
        try:
            self._rename_files()
            self.reopen()
            self._rotation_failed = False
        except OSError as problem:
            if not self._rotation_failed:  # every further line tries again
                _log.error("cannot rotate {path}: {problem}", path=self.path, problem=problem.strerror)
            self._rotation_failed = True
        finally:
            self._changing.release()

    def _rename_files(self) -> None:
        folder, name = os.path.split(os.path.realpath(self.path))
        directory = os.open(folder, getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY)
        try:
            try:
                is_this_log = is_open_at(self._descriptor, os.lstat(name, dir_fd=directory))
            except FileNotFoundError:
                return
            if not is_this_log:  # a changed link could lead to any file
                return
            names = [name, *(f"{name}.{number}" for number in range(1, self._kept + 1))]
            for older, newer in zip(names[:0:-1], names[-2::-1], strict=True):
                with suppress(FileNotFoundError):
                    os.replace(newer, older, src_dir_fd=directory, dst_dir_fd=directory)
        finally:
            os.close(directory)

    def look(self) -> None:
        """Rotate the file if it has grown too large, as it can when subprocesses of tasks write to it.

        Also truncate the previous file if it exceeds twice the size limit, unless the log's path is a symbolic link.
        """
        try:
            if os.fstat(self._descriptor).st_size > self._size:
                self.rotate()
            older = f"{self.path}.1"
            if os.lstat(older).st_size > 2 * self._size and is_regular_file(self.path):
                with open(os.open(older, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "wb") as file:
                    file.truncate(2 * self._size)  # another program may still append to it
        except OSError:
            return  # there is no older file

    def disown(self) -> None:
        """Disable rotation in a forked child process, since the log belongs to the parent."""
        self._mine = False


def open_log(path: str, owner: Owner | None) -> NodeLog:
    """Open the log of a process that will run as `owner`. Raises UserError."""
    try:
        return NodeLog(path, owner=owner)
    except OSError as problem:
        reason = (problem.strerror or "").lower()
        raise UserError(f"cannot write the log {path}: {reason}: choose another with --logfile") from None
