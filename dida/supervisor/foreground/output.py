"""Writes the work log and the worker's own messages to standard output.

A log collector may stall. Waiting for it would stop the reactor, so the probes would fail and the tasks would be taken
for lost. Whatever cannot be written at once is therefore left to a thread.
"""

from __future__ import annotations

import os
import select
from threading import Condition, Thread

from twisted.logger import ILogObserver, LogEvent, LogLevel, formatEvent
from zope.interface import implementer

from dida.console import work_log
from dida.process.clock import time_of_day
from dida.protocols.wire.work_events import WorkEvent
from dida.supervisor.foreground.streams import FLUSH_TIMEOUT, STDOUT

MAX_PENDING_BYTES = 16 * 1024 * 1024
CHUNK_BYTES = 1024 * 1024


@implementer(ILogObserver)
class Output:
    """A thread-safe log writer that never blocks on a slow reader. It writes to standard output by default."""

    def __init__(self, is_json: bool, descriptor: int | None = None) -> None:
        self._descriptor = STDOUT if descriptor is None else descriptor
        self._is_terminal = os.isatty(self._descriptor)
        """True if the output is a terminal. Unlike a pipe, a writable terminal may have room for only one byte."""
        self.is_json = is_json
        self.node = ""
        """The worker's id, once a server has chosen it."""
        self._lock = Condition()
        self._pending = bytearray()
        """The bytes not yet written. A background thread writes them, and exits when none are left."""
        self._dropped = 0

    def show(self, event: WorkEvent) -> None:
        """Write an event of the work log."""
        self.write(work_log.event_as_json(event, self.node) if self.is_json else work_log.event_as_text(event))

    def __call__(self, event: LogEvent) -> None:
        level = event.get("log_level") or LogLevel.info
        if level < LogLevel.warn and not event.get("log_namespace", "").startswith("dida."):
            return  # Twisted reports every port and factory
        text = formatEvent(event)
        if "log_failure" in event:
            text += "\n" + event["log_failure"].getTraceback()
        self.write(self._notice(event["log_time"], level.name, text))

    def flush(self) -> bool:
        """Wait until everything is written, but for at most FLUSH_TIMEOUT seconds. Return True if it is."""
        with self._lock:
            return self._lock.wait_for(lambda: not self._pending, FLUSH_TIMEOUT)

    def _notice(self, time: float, level: str, text: str) -> str:
        if self.is_json:
            return work_log.notice_as_json(time, level, text, self.node)
        return work_log.notice_as_text(time, level, text)

    def write(self, text: str) -> None:
        """Write whole lines without blocking. They are buffered if necessary, and dropped if the buffer is full."""
        data = text.encode(errors="backslashreplace")
        with self._lock:
            if self._dropped or len(self._pending) >= MAX_PENDING_BYTES:
                self._dropped += 1
            elif self._pending:
                self._pending += data
            else:
                self._pending += data
                while self._pending and not self._is_terminal:
                    written = _write_some(self._descriptor, self._pending[: select.PIPE_BUF], timeout=0)
                    if not written:
                        break
                    del self._pending[:written]
                if self._pending:
                    Thread(target=self._catch_up, name="output", daemon=True).start()

    def _catch_up(self) -> None:
        written = 0
        while True:
            with self._lock:
                del self._pending[:written]
                if self._dropped and len(self._pending) < MAX_PENDING_BYTES // 2:
                    text = f"dropped {self._dropped} log entries, because standard output was not read in time"
                    self._pending += self._notice(time_of_day(), "warn", text).encode()
                    self._dropped = 0
                if not self._pending:
                    self._lock.notify_all()
                    return
                data = self._pending[:CHUNK_BYTES]
            written = _write_some(self._descriptor, data, timeout=None)


def _write_some(descriptor: int, data: bytearray, timeout: float | None) -> int:
    """Write as much of `data` as one system call takes, and return the number of bytes consumed.

    Return 0 if the descriptor is not writable within `timeout`. After an error, all of `data` is discarded and counts
    as consumed. A writable pipe takes PIPE_BUF bytes without blocking.
    """
    try:
        _, writable, _ = select.select([], [descriptor], [], timeout)
        return os.write(descriptor, data) if writable else 0
    except BlockingIOError:
        return 0
    except OSError:
        return len(data)  # the reader is gone or its disk is full, and the tasks go on
