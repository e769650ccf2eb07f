"""The parts of the standard library that a runner needs as they were before the application's import.

gevent and eventlet replace or delete them. A forked runner begins after that import, so it must not look them up again.
This module is imported at the start of each runner and of their parent.
"""

from __future__ import annotations

import sys
from _thread import RLock, get_ident, start_new_thread
from contextlib import suppress
from os import read, write
from queue import SimpleQueue
from selectors import DefaultSelector

with suppress(ImportError):  # Windows has only the test client, which does without
    from select import POLLIN, poll

__all__ = [
    "POLLIN",
    "DefaultSelector",
    "RLock",
    "SimpleQueue",
    "get_ident",
    "has_green_threads",
    "poll",
    "read",
    "start_new_thread",
    "write",
]


def has_green_threads() -> bool:
    """Return True if gevent or eventlet has patched `threading`, so that a new `Thread` is a greenlet."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return True
    return eventlet is not None and bool(eventlet.is_monkey_patched("thread"))
