"""Lets steps reuse the connections of Django's caches, as the threads of a WSGI server do.

Django keeps its cache backends in the context, and every step has a new one, so each would open new connections. Here a
step borrows a set of backends and returns it afterwards. No two steps use one at a time, since some are not
thread-safe.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from threading import local
from types import SimpleNamespace
from typing import Any

from django.core.cache import caches

from dida.base.platforms import after_fork

_borrowed: ContextVar[SimpleNamespace | None] = ContextVar("caches", default=None)
_spare: list[SimpleNamespace] = []
"""The sets of cache backends that no step is using. There are never more sets than steps have run at once."""
_of_thread = local()
"""The backends of code that runs outside of any step."""

after_fork(_spare.clear)


class _Backends:
    """Gives Django the cache backends that the current step has borrowed.

    It replaces the `Local` in which Django stores its backends. Outside of a step, each thread has its own backends.
    """

    def __getattr__(self, alias: str) -> Any:
        return getattr(_borrowed.get() or _of_thread, alias)

    def __setattr__(self, alias: str, backend: Any) -> None:
        setattr(_borrowed.get() or _of_thread, alias, backend)

    def __delattr__(self, alias: str) -> None:
        delattr(_borrowed.get() or _of_thread, alias)


def keep_between_steps() -> None:
    """Make Django reuse its cache backends from step to step. Call this after the project has been imported."""
    caches._connections = _Backends()


def borrow() -> Iterator[None]:
    """Middleware that lends a step a set of cache backends, and takes it back afterwards."""
    try:
        backends = _spare.pop()
    except IndexError:
        backends = SimpleNamespace()
    _borrowed.set(backends)
    try:
        yield
    finally:
        _spare.append(backends)
