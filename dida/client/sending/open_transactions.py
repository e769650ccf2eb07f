"""Warns when a task is sent inside a Django transaction, whose uncommitted changes a worker cannot see."""

from __future__ import annotations

import sys
import warnings
from traceback import walk_stack
from typing import Any

from dida.functions.warnings import DidaWarning

_LIBRARIES = ("dida.", "django.tasks.", "django_tasks.", "django.db.")
"""The packages whose frames lie between the project's call of `enqueue` and this module."""
_warned: set[tuple[str, int]] = set()
"""The call sites, as file and line, that have already been warned about."""


def connections_in_transaction() -> list[Any]:
    """Return this thread's Django connections that are in an atomic block. A program without Django has none."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return [each for each in connections.all(initialized_only=True) if each.in_atomic_block]


def warn_if_in_transaction(task: str, advice: str) -> None:
    """Warn once for each source line that enqueues inside a transaction.

    The transaction that wraps a Django `TestCase` does not count.
    """
    blocks = (block for connection in connections_in_transaction() for block in connection.atomic_blocks)
    if all(getattr(block, "_from_testcase", False) for block in blocks):
        return
    for frame, line in walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(_LIBRARIES):
            site = frame.f_code.co_filename, line
            if site not in _warned:
                _warned.add(site)
                text = (
                    f"{task} is enqueued inside a transaction, so it may start before the commit, and"
                    f" runs even after a rollback: {advice}"
                )
                warnings.warn_explicit(text, DidaWarning, *site, module)
            return
