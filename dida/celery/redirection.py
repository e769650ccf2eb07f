"""Copies what a task prints to the handlers of the logger `celery.redirected`.

The records do not propagate, because the root logger's handlers would write the text to the run's log a second time.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from contextvars import ContextVar
from typing import Any

from celery.utils.log import mlevel

_logger = logging.getLogger("celery.redirected")
_is_handling = ContextVar("is_handling", default=False)
"""True while a handler runs, since it may print too."""


@contextmanager
def copying_output(level: str | int | None) -> Iterator[None]:
    """Copy both standard streams during a task, at the level of `worker_redirect_stdouts_level`."""
    if not _logger.handlers:
        yield
        return
    number = mlevel(level or logging.WARNING)
    stdout: Any = _CopiedStream(sys.stdout, number)
    stderr: Any = _CopiedStream(sys.stderr, number)
    with redirect_stdout(stdout), redirect_stderr(stderr):
        yield


class _CopiedStream:
    """Makes a record of each write, as Celery's `LoggingProxy` does."""

    def __init__(self, stream: Any, level: int) -> None:
        self._stream = stream
        self._level = level

    def write(self, text: str) -> int:
        count: int = self._stream.write(text)
        message = text.rstrip("\n")
        if message and not _is_handling.get() and _logger.isEnabledFor(self._level):
            token = _is_handling.set(True)
            try:
                path, line, function, _ = _logger.findCaller()
                self._handle(_logger.makeRecord(_logger.name, self._level, path, line, message, (), None, function))
            finally:
                _is_handling.reset(token)
        return count

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def _handle(self, record: logging.LogRecord) -> None:
        for handler in _logger.handlers if _logger.filter(record) else ():
            if record.levelno >= handler.level:
                handler.handle(record)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
