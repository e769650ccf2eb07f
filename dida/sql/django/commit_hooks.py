"""Warns when a task is sent from a Django `on_commit` hook, too late for its outbox row to join the transaction.

A hook such as `partial(task.delay)` has no frame of its own, so the location of each `on_commit` call is recorded
beforehand.
"""

from __future__ import annotations

import logging
import sys
import warnings
from collections.abc import Callable
from functools import cache, wraps
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django.db.backends.base.base import BaseDatabaseWrapper

from dida.client.sending.shared import test_client
from dida.functions.warnings import DidaWarning

MAX_HOOKS = 1000
"""The most `on_commit` hooks per connection whose source locations are remembered."""
UNPROTECTED = (
    "{} is sent from an on_commit hook, which the outbox does not protect, so a crash after the commit loses it:"
    " remove on_commit, and send the task inside the transaction"
)


class _Site(NamedTuple):
    file: str
    line: int
    module: str


_sites: WeakKeyDictionary[Any, dict[int, _Site]] = WeakKeyDictionary()
"""For each connection, maps the `id()` of each recent hook to the source location that registered it."""
_warned: set[_Site] = set()


@cache
def install() -> None:
    """Patch Django's `on_commit` to record the source location of each call.

    The callback itself is not wrapped, since tests may inspect it.
    """
    original = BaseDatabaseWrapper.on_commit

    @wraps(original)
    def on_commit(connection: Any, func: Callable[[], object], *args: Any, **kwargs: Any) -> None:
        if connection.in_atomic_block:
            sites = _sites.setdefault(connection, {})
            sites.pop(id(func), None)
            sites[id(func)] = _site_outside_django(sys._getframe(1))
            if len(sites) > MAX_HOOKS:
                del sites[next(iter(sites))]
        original(connection, func, *args, **kwargs)

    BaseDatabaseWrapper.on_commit = on_commit


def warn_if_in_commit_hook(alias: str, task: str) -> None:
    """Warn, once per call site, if `task` is being sent from an `on_commit` hook of the database `alias`.

    Hooks that DIDA has registered are exempt. A hook of another database is fine too, since an outbox row could not
    join that database's transaction.
    """
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "run_and_clear_commit_hooks" and "func" in frame.f_locals:
            connection, hook = frame.f_locals["self"], frame.f_locals["func"]
            site = _sites.get(connection, {}).get(id(hook)) or _site_outside_django(frame)
            if connection.alias == alias and not site.module.startswith("dida.") and site not in _warned:
                _warned.add(site)
                _warn(UNPROTECTED.format(task), site)
            return


def _warn(text: str, site: _Site) -> None:
    """Issue a `DidaWarning` for a call site, or only log the warning during tests.

    A test suite may turn warnings into errors, which would fail code that works.
    """
    is_django_test = hasattr(sys.modules.get("django.core.mail"), "outbox")  # every test runner of Django's sets it
    if is_django_test or test_client() is not None:
        logging.getLogger(__name__).warning("%s:%d: %s", site.file, site.line, text)
    else:
        warnings.warn_explicit(text, DidaWarning, site.file, site.line, site.module)


def _site_outside_django(frame: FrameType) -> _Site:
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("django."):
        frame = frame.f_back
    return _Site(frame.f_code.co_filename, frame.f_lineno, frame.f_globals.get("__name__", ""))
