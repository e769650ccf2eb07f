"""Copies what a task prints to the handlers of the logger `celery.redirected`.

The records do not propagate, because the root logger's handlers would write the text to the run's log a second time.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from contextvars import ContextVar
from threading import Lock
from typing import Any

from celery.utils.log import mlevel

_logger = logging.getLogger("celery.redirected")
_is_handling = ContextVar("is_handling", default=False)
"""True while copied output is being logged, so that the handlers' own output is not copied recursively."""


@contextmanager
def copying_output(level: str | int | None) -> Iterator[None]:
    """Copy stdout and stderr to the handlers of `celery.redirected` within the block, as records of `level`."""
    if not _logger.handlers:
        yield
        return
    _redirection.begin(mlevel(level or logging.WARNING))
    try:
        yield
    finally:
        _redirection.end()


class _Redirection:
    """A reference-counted redirection of stdout and stderr, which tasks in threads share."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._tasks = 0
        self._undo = ExitStack()

    def begin(self, level: int) -> None:
        with self._lock:
            self._tasks += 1
            if self._tasks == 1:
                stdout: Any = _CopiedStream(sys.stdout, level)
                stderr: Any = _CopiedStream(sys.stderr, level)
                self._undo.enter_context(redirect_stdout(stdout))
                self._undo.enter_context(redirect_stderr(stderr))

    def end(self) -> None:
        with self._lock:
            self._tasks -= 1
            if not self._tasks:
                self._undo.close()


_redirection = _Redirection()


class _CopiedStream:
    """A stream wrapper that also logs each write, as Celery's `LoggingProxy` does."""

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
