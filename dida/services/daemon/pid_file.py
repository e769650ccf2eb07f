"""A node's pid file. Its lock, rather than the number in it, shows whether the node is running.

The node keeps the file open and locked (flock) as long as it runs. So a stale file is recognized even if it is empty,
is garbled or names another process. A node that is shutting down downgrades to a shared lock, which tells its successor
to wait for it to exit.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from typing import Any

from twisted.logger import Logger

from dida.base.file_modes import PRIVATE_FILE, is_stream
from dida.base.ownership import Owner, is_root
from dida.errors import UserError
from dida.machine.pcs.processes import start_time
from dida.process.clock import monotonic, sleep

SHUTDOWN_NOTICE_SECONDS = 1.0
"""Seconds that a new process waits for the node's running process to begin shutting down.

The running process may just have been sent a signal. If no shutdown begins in time, the new process refuses to start.
"""
LOCK_RETRY_INTERVAL = 0.05
"""Seconds between two attempts to lock the pid file."""
READABLE = 0o644

_log = Logger()


class Unwritable(UserError):
    """A pid file cannot be written."""

    def __init__(self, path: str, error: OSError) -> None:
        self.problem = f"cannot write the pid file {path}: {os.strerror(error.errno or 0).lower()}"
        super().__init__(f"{self.problem}: choose another with --pidfile")


class PidFile:
    """The pid file of the node `name`.

    `account` is the user that the node switches to, if root starts it with `--uid`.
    """

    def __init__(
        self, path: str, name: str, notice: float = SHUTDOWN_NOTICE_SECONDS, account: Owner | None = None
    ) -> None:
        self._account = account
        self.path = os.path.abspath(path)
        self._name = name
        self._notice = notice
        self._descriptor: int | None = None

    def fileno(self) -> int:
        """Return the descriptor that holds the lock, or -1 if there is none."""
        return -1 if self._descriptor is None else self._descriptor

    def claim(self, patience: float, say: Callable[[str], None]) -> None:
        """Check that no other process holds this pid file. It does not create the file: `write` does.

        If another process is shutting down, wait up to `patience` seconds for it, and call `say` with a message about
        the wait. Raises UserError if the other process keeps running, or if the file cannot be written.
        """
        self._check()
        ends = monotonic() + self._notice
        waiting = False
        while (descriptor := self._opened()) is not None:
            if _try_lock(descriptor, fcntl.LOCK_EX):
                if self._is_current_file(descriptor):
                    self._descriptor = descriptor
                    _log.warn("replacing the pid file {path}: it {why}", path=self.path, why=_why_stale(descriptor))
                    return
                os.close(descriptor)
                continue
            other = _content(descriptor) or "?"
            leaving = _try_lock(descriptor, fcntl.LOCK_SH)
            os.close(descriptor)
            if leaving and not waiting:
                waiting = True
                ends = monotonic() + patience
                say(f"{self._name} (process {other}) is shutting down: waiting for it to exit")
            if monotonic() >= ends:
                if waiting:
                    raise UserError(f"{self._name} has not ended within {patience:g} s: stop it with kill -9 {other}")
                raise UserError(f"{self._name} is already running as process {other} ({self.path}): stop it first")
            sleep(LOCK_RETRY_INTERVAL)

    def write(self) -> None:
        """Write this process's pid to the file, and hold its lock from now on. Raises Unwritable."""
        with self._draft() as (new, descriptor):
            if self._account is not None or (is_root() and os.stat(os.path.dirname(new)).st_uid != 0):
                os.fchmod(descriptor, READABLE)  # it stays root's, since init systems distrust any other pid file
            os.fsync(descriptor)
            _try_lock(descriptor, fcntl.LOCK_EX)
            os.replace(new, self.path)
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = descriptor

    def leaving(self) -> None:
        """Downgrade to a shared lock, which tells a successor to wait for this process to exit."""
        if self._descriptor is not None:
            _try_lock(self._descriptor, fcntl.LOCK_SH)

    def remove(self) -> None:
        """Delete the pid file, unless another process has replaced it."""
        if self._descriptor is not None and self._is_current_file(self._descriptor):
            try:
                os.unlink(self.path)
            except OSError as problem:
                _log.warn("can't remove {path}: {problem}", path=self.path, problem=problem.strerror)

    def _check(self) -> None:
        """Raise UserError if the file cannot be written. This is checked while the starting command still waits."""
        if os.path.isdir(self.path):
            raise UserError(f"cannot write the pid file {self.path}: it is a folder")
        with self._draft() as (new, descriptor):
            os.unlink(new)
        os.close(descriptor)

    @contextmanager
    def _draft(self) -> Iterator[tuple[str, int]]:
        """Create a temporary file that contains the pid, and yield its path and descriptor.

        On an OSError, remove the file and raise Unwritable.
        """
        new = f"{self.path}.{os.getpid()}.new"
        descriptor = None
        try:
            descriptor = _create(new)
            os.write(descriptor, b"%d\n" % os.getpid())
            yield new, descriptor
        except OSError as error:
            if descriptor is not None:
                with suppress(OSError):
                    os.unlink(new)
                    os.close(descriptor)
            raise Unwritable(self.path, error) from None

    def _opened(self) -> int | None:
        try:
            return os.open(self.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        except OSError as problem:
            _log.warn("replacing the pid file {path}: {why}", path=self.path, why=(problem.strerror or "").lower())
            return None

    def _is_current_file(self, descriptor: int) -> bool:
        try:
            return os.path.samestat(os.fstat(descriptor), os.stat(self.path))
        except OSError:
            return False


def take_over_pid_file(twistd: MutableMapping[str, Any], name: str, account: Owner | None) -> PidFile | None:
    """Return the pid file that twistd's options name, if any, and keep twistd from writing it."""
    path = twistd.get("pidfile")
    twistd["pidfile"] = ""  # twistd refuses to start when the file names whatever lives
    if not path or is_stream(path):  # /dev/null must not be replaced
        return None
    return PidFile(path, name, account=account)


def _create(path: str) -> int:
    with suppress(FileNotFoundError):
        os.unlink(path)
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE_FILE)


def _try_lock(descriptor: int, how: int) -> bool:
    """Try to take or convert a lock without blocking, and return False if another process holds it.

    If the file cannot be locked at all, log a warning and return True.
    """
    try:
        fcntl.flock(descriptor, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as problem:
        _log.warn("pid files can't be locked here: {problem}", problem=problem.strerror)
    return True


def _content(descriptor: int) -> str:
    try:
        return os.pread(descriptor, 100, 0).decode(errors="replace").strip("\0 \r\n")
    except OSError:
        return ""


def _why_stale(descriptor: int) -> str:
    content = _content(descriptor)
    if not content:
        return "is empty"
    if not (content.isascii() and content.isdecimal()):
        return "names no process"
    return f"names process {content}, which {'is another one' if start_time(int(content)) else 'has ended'}"
