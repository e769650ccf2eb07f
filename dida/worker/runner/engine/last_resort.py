"""Keeps DIDA's log level from affecting other programs' tasks in the same Dask or Ray process.

Python prints a record that has no handler with `logging.lastResort`. DIDA lowers that handler's level for its steps,
but a Dask worker also runs other programs' tasks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from dida.worker.runner.printing import current_printed


class _LastResort(logging.Handler):
    """Passes records on to the handler that it replaces. That handler's level applies only inside steps."""

    def __init__(self, handler: logging.Handler, level_outside: int) -> None:
        super().__init__(level_outside)
        self._handler = handler

    @property
    def level(self) -> int:
        return self._level_outside if current_printed() is None else self._handler.level

    @level.setter
    def level(self, level: int) -> None:
        self._level_outside = level

    def emit(self, record: logging.LogRecord) -> None:
        self._handler.handle(record)


@contextmanager
def log_level_for_steps_only() -> Iterator[None]:
    """Make any level that the `with` block sets on `logging.lastResort` apply only inside steps."""
    handler = logging.lastResort
    replacement = None if handler is None else _LastResort(handler, handler.level)
    yield
    logging.lastResort = replacement
