"""Keeps the records of a replaying flow from the application's own log handlers, such as a file's or Sentry's.

They are dropped in `Logger.filter`, which every record passes in the context of its author, whenever its logger and
handlers were created. `isEnabledFor` must answer as it did the first time, since a flow may branch on it.
A wrapper around `Logger.handle` would mislead the handlers that look for the author on the stack.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from typing import Any


@cache
def drop_records_while(is_replaying: Callable[[], bool]) -> None:
    """Extend `logging` for the life of the process. A repeated call with the same function does nothing."""
    loggers: Any = logging.Logger
    by_filters = loggers.filter

    def filter_record(logger: logging.Logger, record: logging.LogRecord) -> Any:
        if is_replaying():
            return False
        return by_filters(logger, record)

    loggers.filter = filter_record
