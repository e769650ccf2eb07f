"""Collects the context variables that `setup` and users' imports set, so that every attempt starts with them.

In an ordinary program all imports run in one context, and so does everything after them. Here the files of a folder are
imported on demand, in whichever thread is free, so what they set is collected in one place.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from threading import Lock
from typing import TypeVar

T = TypeVar("T")

is_importing: ContextVar[bool] = ContextVar("is_importing", default=False)
_MISSING = object()
_REACTOR = "twisted.internet.reactor"


class ImportContext:
    """The context variables that imports of users' code have set. There is one per process, and it is thread-safe."""

    def __init__(self) -> None:
        self._context = Context()
        self._lock = Lock()

    def copy(self) -> Context:
        """Return the context for an attempt."""
        return self._context.copy()

    def adopt_current(self) -> None:
        """Replace the collected variables with those of the current context, in which an application was imported."""
        self._context = copy_context()

    def run(self, load: Callable[[], T]) -> T:
        """Call a function that may import users' code, and keep the variables that it sets."""
        before = self._context
        after = before.copy()
        try:
            return after.run(_importing, load)
        finally:
            with self._lock:
                merged = self._context.copy()
                for variable, value in after.items():
                    if before.get(variable, _MISSING) is not value:
                        merged.run(variable.set, value)
                self._context = merged


@contextmanager
def keeping_reactor() -> Iterator[None]:
    """Restore this process's reactor if an import in the `with` block replaces it.

    Importing daphne does so, for example, and nothing would run the new reactor.
    """
    installed = sys.modules.get(_REACTOR)
    try:
        yield
    finally:
        if installed is not None and sys.modules.get(_REACTOR) is not installed:
            sys.modules[_REACTOR] = installed
            vars(sys.modules["twisted.internet"])["reactor"] = installed


def _importing(load: Callable[[], T]) -> T:
    token = is_importing.set(True)
    try:
        with keeping_reactor():
            return load()
    finally:
        is_importing.reset(token)


imports = ImportContext()
