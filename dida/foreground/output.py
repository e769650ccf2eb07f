"""Writes the work log and the worker's own messages to standard output."""

from __future__ import annotations

import os
import select
from threading import RLock

from twisted.logger import ILogObserver, LogEvent, LogLevel, formatEvent
from zope.interface import implementer

from dida.chains.work_events import WorkEvent
from dida.console import work_log

STDOUT = 1


@implementer(ILogObserver)
class Output:
    """The unbuffered log of `dida worker`. Any thread may use it."""

    def __init__(self, is_json: bool) -> None:
        self.is_json = is_json
        self.node = ""
        """The worker's id, once a server has chosen it."""
        self._lock = RLock()

    def show(self, event: WorkEvent) -> None:
        """Write an event of the work log."""
        self._write(work_log.event_as_json(event, self.node) if self.is_json else work_log.event_as_text(event))

    def __call__(self, event: LogEvent) -> None:
        level = event.get("log_level") or LogLevel.info
        if level < LogLevel.warn and not event.get("log_namespace", "").startswith("dida."):
            return  # Twisted reports every port and factory
        text = formatEvent(event)
        if "log_failure" in event:
            text += "\n" + event["log_failure"].getTraceback()
        notice = event["log_time"], level.name, text
        self._write(work_log.notice_as_json(*notice, self.node) if self.is_json else work_log.notice_as_text(*notice))

    def _write(self, text: str) -> None:
        data = text.encode(errors="backslashreplace")
        with self._lock:
            while data:
                try:
                    data = data[os.write(STDOUT, data) :]
                except BlockingIOError:
                    select.select([], [STDOUT], [])
                except OSError:
                    return  # the reader is gone or its disk is full, and the tasks go on
