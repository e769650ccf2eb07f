"""Where the items, the records of `once` and the printed lines go when a step runs in the process of a test."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

from dida.chains.messages import Execute
from dida.chains.worker.outbox import Outbox
from dida.functions.live import RecordOnce
from dida.functions.warnings import warn
from dida.runner.log_lines import LineCutter, level_of_write
from dida.wire.live import OTHER_ARGUMENTS, Emit, Once
from dida.wire.logs import STDERR, STDOUT
from dida.wire.messages import Reply


class MemoryLive:
    """For `run_chain`, which has no stream. `records` are by position and name."""

    def __init__(self, records: dict[tuple[int, str], RecordOnce], position: int) -> None:
        self._records, self._position = records, position

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Drop an item."""

    def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Return the first record under a name."""
        key = self._position, call.name
        record = self._records.get(key) if call.value is None else self._records.setdefault(key, call)
        if record is None:
            return None
        if record.arguments != call.arguments:
            warn(OTHER_ARGUMENTS.format(call.name))
        return record.value


class LeaderLive:
    """For one attempt in the local client. `ask` returns the reply of its scheduler."""

    def __init__(self, ask: Callable[[Emit | Once], Reply], request: Execute) -> None:
        self._ask, self._outbox = ask, Outbox(request)

    def emit(self, value: str, once: tuple[str, ...]) -> None:
        """Store an item."""
        self._outbox.add(value, once)
        while message := self._outbox.message():
            self._ask(message)
            self._outbox.on_stored(message)

    def once(self, call: RecordOnce, seconds: float) -> str | None:
        """Return the first record under a name."""
        value: str | None = self._ask(self._outbox.once(call)).object.get("value")
        return value


class _Tee:
    """A standard stream whose text also goes to a run's log."""

    def __init__(self, stream: TextIO, level: str, lines: LineCutter, is_logged: Callable[[], bool]) -> None:
        self._stream, self._level, self._lines, self._is_logged = stream, level, lines, is_logged

    def write(self, text: str) -> int:
        if self._is_logged():
            self._lines.write(text.encode(errors="backslashreplace"), level_of_write(self._level))
        return self._stream.write(text)

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)


class _Records(logging.Handler):
    """Takes the records that a test's own handlers, such as pytest's, keep away from the standard streams."""

    def __init__(self, lines: LineCutter, is_logged: Callable[[], bool]) -> None:
        super().__init__()
        self._lines, self._is_logged = lines, is_logged

    def emit(self, record: logging.LogRecord) -> None:
        if self._is_logged():
            self._lines.write(f"{self.format(record)}\n".encode(errors="backslashreplace"), record.levelname)


@contextmanager
def capturing(take: Callable[[str, str], object], is_logged: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Pass the level and the text of each line that is printed or logged meanwhile to `take`, too."""
    lines = LineCutter(take)
    out: Any = _Tee(sys.stdout, STDOUT, lines, is_logged)
    err: Any = _Tee(sys.stderr, STDERR, lines, is_logged)
    records = _Records(lines, is_logged)
    if logging.root.handlers:  # otherwise they go to standard error
        logging.root.addHandler(records)
    try:
        with redirect_stdout(out), redirect_stderr(err):
            yield
    finally:
        logging.root.removeHandler(records)
        lines.end()
