"""Finds the line of users' code at which a child process has crashed, exited or hung.

The child has `faulthandler` write to a descriptor, which works even while a C extension holds the GIL.
"""

from __future__ import annotations

import faulthandler
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from dida.process.progress_deadline import Activity, ProgressDeadline
from dida.protocols.wire.app import RAISE_IMPORT_TIMEOUT, App, import_limit, import_timeout
from dida.worker.runner.code.roots import is_own_file
from dida.worker.runner.code.source import CodeSource

MAX_DUMP_BYTES = 256 * 1024
"""The most bytes that are read of a `faulthandler` dump."""
START_MARGIN = 5.0
"""The seconds that a process gets for its own start, before the import."""
STALL_SIGNAL = getattr(signal, "SIGVTALRM", signal.SIGTERM)  # commands import this module on Windows too
"""The signal that makes a process dump the stack of its stalled import, and exit. Applications rarely use it."""
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in', re.MULTILINE)


def import_deadline(look: Callable[[], Activity], app: App | None, seconds: float, now: float) -> ProgressDeadline:
    """Return the deadline by which a process that starts now must have imported its code.

    `seconds` is the usual import timeout. The deadline is extended, up to a limit, while the process makes progress.

    If the application sets `import-timeout`, the process enforces that limit itself, from the start of the import. This
    deadline then mainly catches a process that never starts the import.
    """
    limit = None if import_timeout(app, 0) else import_limit(app, seconds)
    return ProgressDeadline(look, seconds + START_MARGIN, now, limit)


@contextmanager
def watched_import(descriptor: int, seconds: float) -> Iterator[None]:
    """Dump the stack to `descriptor` and exit if the block takes over `seconds`.

    From now on, a crash is dumped there too.
    """
    leave, pid, watching = os._exit, os.getpid(), True

    def dump_and_exit(status: int) -> Any:
        if watching and os.getpid() == pid:
            faulthandler.dump_traceback(descriptor, all_threads=False)
        leave(status)

    os.set_inheritable(descriptor, False)
    faulthandler.enable(descriptor, all_threads=False)
    faulthandler.register(STALL_SIGNAL, descriptor, all_threads=False, chain=True)
    faulthandler.dump_traceback_later(seconds, exit=True, file=descriptor)
    os._exit = dump_and_exit
    try:
        yield
    finally:
        os._exit, watching = leave, False
        faulthandler.cancel_dump_traceback_later()


def place_in(dump: bytes, directory: str) -> str:
    """Return the innermost frame of a stack dump that lies in `directory`, as "FILE line N"; empty if there is none."""
    python = dump.decode(errors="replace").partition("C stack trace (most")[0]  # Python 3.14 adds that
    last_thread = python.rpartition("(most recent call first)")[2]  # the main one comes last
    for escaped, line in _FRAME.findall(last_thread):
        with suppress(UnicodeError):
            if is_own_file(path := escaped.encode().decode("unicode_escape"), [directory]):
                return f"{os.path.relpath(path, directory)} line {line}"
    return ""


def ending(status: int) -> str:
    """Describe how a process has ended, given its exit status or the negative number of its signal."""
    if status >= 0:
        return f"exit status {status}"
    with suppress(ValueError):
        return signal.Signals(-status).name + ", perhaps for lack of memory" * (status == -signal.SIGKILL)
    return f"signal {-status}"


def has_timed_out(dump: bytes) -> bool:
    """Return True if a stack dump was written because `watched_import` timed out."""
    return dump.startswith(b"Timeout")


def failed_import(dump: bytes, source: CodeSource, status: int | None, seconds: float) -> str:
    """Return the error text for a process that died during `watched_import`. `status` is None if it was too slow."""
    place = (place := place_in(dump, source.directory)) and f"{place}: "
    if status is None or has_timed_out(dump):
        return place + slow_import(source.app, seconds)
    return f"{place}importing the code ended its process ({ending(status)})"


def slow_import(app: App | None, seconds: float) -> str:
    """Return the error for an import that was given up after so many seconds."""
    advice = "move slow work into a @dida.resource"
    if seconds < import_timeout(app, 0):
        advice = "the request ends before import-timeout is up: give it a longer deadline, or upgrade the scheduler"
    elif app is not None:
        advice = f"{RAISE_IMPORT_TIMEOUT}, or {advice}"
    return f"importing takes over {round(seconds, 1):g} s: {advice}"
