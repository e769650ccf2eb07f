"""Drops the log records of a replaying flow before they reach the application's handlers, such as Sentry's.

They are dropped in `Logger.filter`, which every record passes in the context of its author, whenever its logger and
handlers were created. `isEnabledFor` must answer as it did the first time, since a flow may branch on it. A wrapper
around `Logger.handle` would mislead the handlers that look for the author on the stack.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from typing import Any


@cache
def drop_records_while(is_replaying: Callable[[], bool]) -> None:
    """Patch `logging` so that it drops records whenever `is_replaying()` is true.

    The patch is permanent. Calling this again with the same function does nothing.
    """
    loggers: Any = logging.Logger
    by_filters = loggers.filter

    def filter_record(logger: logging.Logger, record: logging.LogRecord) -> Any:
        if is_replaying():
            return False
        return by_filters(logger, record)

    loggers.filter = filter_record
